# The system disk of an inventory entry: `disk` is a path below /dev/disk, `diskSerial` a serial number. Its partitions are
# PATH-part1 and so on. Needs Nix's builtins only.
own:
if own ? disk && builtins.match "/dev/disk/by-(id|path|serial)/[^/ ]+" own.disk == null then
  throw "the disk `${own.disk}` may be another one after a reboot; use its link in /dev/disk/by-id or /dev/disk/by-path"
else if !(own ? disk || own ? diskSerial) then
  throw "a machine that is installed from the inventory needs `diskSerial` or `disk`"
else
  own.disk or "/dev/disk/by-serial/${own.diskSerial}"
