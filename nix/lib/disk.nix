# Partitions of a machine's disk, for disko: one to start from, for UEFI, and one for the rest.
#
# They are named by their disk. Labels would be the same on every machine's disk, and another one may be plugged in.
node:
{ config, ... }:
let
  device = import ./device.nix config.services.hearth.cluster.nodes.${node};
in
{
  disko.devices.disk.main = {
    type = "disk";
    inherit device;
    content = {
      type = "gpt";
      partitions = {
        boot = {
          device = "${device}-part1";
          type = "EF00";
          size = "1G";
          content = {
            type = "filesystem";
            format = "vfat";
            mountpoint = "/boot";
            mountOptions = [ "umask=0077" ];
          };
        };
        root = {
          device = "${device}-part2";
          size = "100%";
          content = {
            type = "filesystem";
            format = "ext4";
            mountpoint = "/";
          };
        };
      };
    };
  };
}
