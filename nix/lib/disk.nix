# Partitions of a machine's disks, for disko. A boot disk has one for UEFI and one for the system; a data disk has one for
# /var/lib/hearth. Several disks of a kind form an array.
#
# Partitions are named by their disk. Labels would be the same on every machine's disk, and another one may be plugged in.
node:
{
  config,
  lib,
  pkgs,
  ...
}:
let
  disks = import ./disks.nix config.services.hearth.cluster.nodes.${node};
  isMirrored = lib.length disks.boot > 1;
  hasDataArray = lib.length disks.data > 1;

  # An array's name has at most 32 bytes.
  arrayName = kind: "${lib.substring 0 20 node}-${kind}";
  ext4 = mountpoint: {
    type = "filesystem";
    format = "ext4";
    inherit mountpoint;
  };
  member = kind: {
    type = "mdraid";
    name = arrayName kind;
  };
  array = kind: level: mountpoint: {
    ${arrayName kind} = {
      type = "mdadm";
      inherit level;
      # Without parity, blocks that were never written need no initial resync.
      extraArgs = lib.optionals (level != 0) [
        "--assume-clean"
        "--bitmap=internal"
      ];
      content = ext4 mountpoint;
    };
  };
  disk = device: partitions: {
    type = "disk";
    inherit device;
    content = {
      type = "gpt";
      inherit partitions;
    };
  };

  bootDisk =
    device: mountpoint:
    disk device {
      boot = {
        device = "${device}-part1";
        type = "EF00";
        size = "1G";
        content = {
          type = "filesystem";
          format = "vfat";
          inherit mountpoint;
          # Either half of a mirror may be missing.
          mountOptions = [ "umask=0077" ] ++ lib.optional isMirrored "nofail";
        };
      };
      root = {
        device = "${device}-part2";
        size = "100%";
        content = if isMirrored then member "root" else ext4 "/";
      };
    };
  dataDisk =
    index: device:
    lib.nameValuePair "data${toString index}" (
      disk device {
        data = {
          device = "${device}-part1";
          size = "100%";
          content = if hasDataArray then member "data" else ext4 "/var/lib/hearth";
        };
      }
    );
in
{
  disko.devices = {
    disk = {
      main = bootDisk (lib.head disks.boot) "/boot";
    }
    // lib.optionalAttrs isMirrored { mirror = bootDisk (lib.last disks.boot) "/boot-mirror"; }
    // lib.listToAttrs (lib.imap1 dataDisk disks.data);
    mdadm =
      lib.optionalAttrs isMirrored (array "root" 1 "/")
      // lib.optionalAttrs hasDataArray (array "data" disks.dataLevel "/var/lib/hearth");
  };

  # mdadm's monitor reports a failed disk in the journal.
  boot.swraid.mdadmConf = lib.mkIf (isMirrored || hasDataArray) "PROGRAM ${pkgs.util-linux}/bin/logger";

  # systemd-boot maintains only one EFI system partition.
  boot.loader.systemd-boot.extraInstallCommands = lib.mkIf isMirrored ''
    if ${pkgs.util-linux}/bin/mountpoint --quiet /boot-mirror; then
      ${pkgs.rsync}/bin/rsync --recursive --checksum --delete --exclude=/loader/random-seed /boot/ /boot-mirror/
    else
      echo "warning: /boot-mirror is not mounted, so the second disk does not get this system" >&2
    fi
  '';
}
