/** `npm run package:deb`: makes a package of this checkout for Debian and Ubuntu. */

import { execFileSync } from "node:child_process";
import { globSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { UFW_PROFILE } from "../config/firewall-files.ts";
import { type Build, DESCRIPTION, GLIBC_MIN, makePackages, SUMMARY, write } from "./file-tree.ts";
import { hostFiles } from "./host-files.ts";
import { maintainerScripts } from "./maintainer-scripts.ts";

function pack(build: Build): string {
  writeControl(build);
  const file = join(build.output, `sojourn_${build.version}_${build.architecture}.deb`);
  // A higher compression takes minutes, and makes the package only a tenth smaller.
  const options = ["--root-owner-group", "-Zxz", "-z1", "--build"];
  execFileSync("dpkg-deb", [...options, build.tree, file], { stdio: ["ignore", "ignore", "inherit"] });
  return file;
}

function writeControl({ tree, version, architecture }: Build): void {
  const bytes = globSync("**/*", { cwd: tree, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .reduce((sum, { parentPath, name }) => sum + readFileSync(join(parentPath, name)).byteLength, 0);
  const control = `Package: sojourn
Version: ${version}
Architecture: ${architecture}
Maintainer: The Sojourn project <sojourn@localhost>
Installed-Size: ${Math.ceil(bytes / 1024)}
Depends: libc6 (>= ${GLIBC_MIN}), libstdc++6, init-system-helpers, iproute2
Recommends: kmod, udev, dnsmasq-base, nftables
Suggests: xen-utils, qemu-system-x86, qemu-utils
Section: admin
Priority: optional
Description: ${SUMMARY}
${DESCRIPTION.replace(/^/gm, " ")}
`;
  write(tree, "/DEBIAN/control", control, 0o644);
  write(tree, "/DEBIAN/conffiles", `${UFW_PROFILE}\n`, 0o644);
  for (const [name, text] of Object.entries(maintainerScripts(hostFiles().formerPaths)))
    write(tree, `/DEBIAN/${name}`, text, 0o755);
}

makePackages({
  name: "deb",
  architectures: { x64: "amd64", arm64: "arm64" },
  zshFolder: "/usr/share/zsh/vendor-completions",
  licenseFile: "/usr/share/doc/sojourn/copyright",
  pack,
});
