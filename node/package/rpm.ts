/** `npm run package:rpm`: makes a package of this checkout for RHEL, Alma, Rocky and Fedora. Needs `rpmbuild`. */

import { execFileSync, spawnSync } from "node:child_process";
import { globSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { UFW_PROFILE } from "../config/firewall-files.ts";
import { PROGRAM_FOLDER } from "../config/package-places.ts";
import { installCommand } from "../system/package-manager.ts";
import { type Build, DESCRIPTION, GLIBC_MIN, makePackages, SUMMARY } from "./file-tree.ts";
import { hostFiles } from "./host-files.ts";
import { rpmScripts } from "./maintainer-scripts.ts";

const LICENSE_FILE = "/usr/share/licenses/sojourn/LICENSE";

function pack(build: Build): string {
  const { work, output, version, architecture } = build;
  const spec = join(work, "sojourn.spec");
  writeFileSync(spec, specOf(build));
  const name = `sojourn-${version}-1.${architecture}.rpm`;
  const macros = [
    `_topdir ${join(work, "rpm")}`,
    `_rpmdir ${output}`,
    `_build_name_fmt ${name}`,
    "_buildhost localhost",
    "_binary_payload w3.zstdio",
    // The files stay as their makers built them: nothing is stripped or rewritten.
    "__os_install_post %{nil}",
    "debug_package %{nil}",
    // These links would conflict with another package that contains the same Node.
    "_build_id_links none",
  ];
  execFileSync("rpmbuild", ["-bb", "--quiet", ...macros.flatMap((macro) => ["--define", macro]), spec], {
    stdio: ["ignore", "ignore", "inherit"],
  });
  return join(output, name);
}

function specOf({ tree, version }: Build): string {
  const scripts = Object.entries(rpmScripts(hostFiles())).map(
    ([name, text]) => `%${name}\n${text.replaceAll("%", "%%")}`,
  );
  return `Name: sojourn
Version: ${version}
Release: 1
Summary: ${SUMMARY}
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= ${GLIBC_MIN}, libstdc++, iproute, systemd
Recommends: kmod, dnsmasq, nftables
Suggests: qemu-kvm, qemu-img

%description
${DESCRIPTION}

%install
mkdir -p "%{buildroot}"
cp -al "${tree}/usr" "${tree}/etc" "%{buildroot}"

${scripts.join("\n")}
%files
%config(noreplace) ${UFW_PROFILE}
${ownedPaths(tree).join("\n")}
`;
}

/** A folder in this list stands for all below it. The folders that other packages own must not be listed. */
function ownedPaths(tree: string): string[] {
  const folders = [PROGRAM_FOLDER, dirname(LICENSE_FILE)];
  const files = globSync("usr/**/*", { cwd: tree, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .map(({ parentPath, name }) => join(parentPath, name).slice(tree.length));
  return [...folders, ...files.filter((path) => !folders.some((folder) => path.startsWith(`${folder}/`)))];
}

if (spawnSync("rpmbuild", ["--version"]).error !== undefined) {
  process.stderr.write(`rpmbuild is missing; install it with: ${installCommand(["rpm"])}\n`);
  process.exit(1);
}
makePackages({
  name: "rpm",
  architectures: { x64: "x86_64", arm64: "aarch64" },
  zshFolder: "/usr/share/zsh/site-functions",
  licenseFile: LICENSE_FILE,
  pack,
});
