# /dev/disk/by-serial/SERIAL and SERIAL-partN: a disk by the number that its maker gave it, whatever the kernel calls it this
# time. A disk that was swapped for another one is simply not there.
let
  rules = builtins.readFile ./disks.rules;
in
{
  services.udev.extraRules = rules;
  boot.initrd.services.udev.rules = rules;
}
