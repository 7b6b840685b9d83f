import { expect, test } from "vitest";
import { changesForTheWorse, type FileState } from "../../testnet/hosts/kvm/audit.ts";

const folder = (mode: number, owner = "root:root"): FileState => ({ isFolder: true, mode, owner });
const file = (mode: number, owner = "root:root"): FileState => ({ isFolder: false, mode, owner });
const IMAGE = "/var/lib/libvirt/images/web.qcow2";

test.each([
  ["a folder that was closed", "/var/lib/libvirt/swtpm", folder(0o711), folder(0o700), 1],
  ["a file that was opened", "/var/lib/libvirt/qemu/nvram/web", file(0o600), file(0o644), 1],
  ["a file with another owner", "/var/lib/libvirt/qemu/nvram/web", file(0o600, "tss:tss"), file(0o600), 1],
  ["a new image that all can read", IMAGE, undefined, file(0o644), 1],
  ["an image that is private now, and QEMU's", IMAGE, file(0o644), file(0o600, "libvirt-qemu:kvm"), 0],
  ["a folder as it was", "/var/lib/libvirt/swtpm", folder(0o711), folder(0o711), 0],
])("the KVM lab judges %s", (_, path, was, is, count) => {
  expect(changesForTheWorse(was === undefined ? {} : { [path]: was }, { [path]: is })).toHaveLength(count);
});
