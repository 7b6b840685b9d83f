/**
 * The udev rules for the devices through which this host serves running guests' disks. They keep the host from
 * activating the volume groups on these disks, and from mounting the guests' file systems by UUID.
 */

/**
 * Holds an empty marker file for each loop device that serves a guest, named after the device. The marker is created
 * before the disk's file is attached, so that udev sees it at the device's first event.
 */
export const MARKED_LOOPS_FOLDER = "/run/sojourn/loops";
/** The identifier that the kernel shows for each of our NBD devices begins with this word. */
export const NBD_IDENTIFIER_WORD = "sojourn";
/**
 * `<folder>/<domain>/<vbd>` holds the path of the device that Xen attaches. It is on a tmpfs, because the devices do not
 * survive a reboot either.
 */
export const DEVICES_FOLDER = "/run/sojourn/xen";

/**
 * Returns one rule for each kind of device. The rules have to run after those that name a mapped device (55, 56), and before
 * those that look for file systems (60) and volume groups (69).
 */
export function guestDiskRules(dataDir: string): string[] {
  const off = (...names: string[]): string => names.map((name) => `ENV{${name}}="1"`).join(", ");
  const mapped = off("DM_UDEV_DISABLE_DISK_RULES_FLAG", "DM_UDEV_DISABLE_OTHER_RULES_FLAG");
  const plain = off("UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG", "DM_UDEV_DISABLE_OTHER_RULES_FLAG");
  const loop = 'SUBSYSTEM=="block", KERNEL=="loop[0-9]*"';
  // The question marks stand for the VM's id. LVM's volumes in a group `sojourn` have names such as `sojourn-web`.
  const name = "sojourn-????????-????-????-????-????????????-*";
  return [
    `SUBSYSTEM=="block", ENV{DM_NAME}=="${name}", ${mapped}`,
    // The volumes of arrived disks. A zvol has no link yet, so ask ZFS's own helper for its name.
    `SUBSYSTEM=="block", ENV{DM_LV_NAME}=="${name}", ${mapped}`,
    `SUBSYSTEM=="block", KERNEL=="zd*", ACTION!="remove", PROGRAM=="zvol_id $devnode", RESULT=="*/${name}", ${plain}`,
    `SUBSYSTEM=="block", KERNEL=="nbd[0-9]*", ATTR{backend}=="${NBD_IDENTIFIER_WORD} *", ${plain}`,
    `${loop}, TEST=="${MARKED_LOOPS_FOLDER}/%k", ${plain}`,
    // For pygrub, xl attaches a guest's disk to dom0 for a moment. A Xen guest's own disks are also named `xvd*`, but
    // only dom0 has this folder.
    `SUBSYSTEM=="block", KERNEL=="xvd*", TEST=="${DEVICES_FOLDER}", ${plain}`,
    // An earlier version's loop devices have no mark, but most of its files are in the data folder. Add the rule only
    // if the path consists of these plain characters, because udev reads others as a pattern.
    ...(/^[\w./+:@-]+$/.test(dataDir) ? [`${loop}, ATTR{loop/backing_file}=="${dataDir}/*", ${plain}`] : []),
  ];
}
