# The disks of an inventory entry, as paths below /dev/disk: one or two to boot from, and any number for data. Needs Nix's builtins only.
own:
let
  device = import ./device.nix;
  named = id: device (if builtins.substring 0 1 id == "/" then { disk = id; } else { diskSerial = id; });
  boot = [ (device own) ] ++ (if own ? mirror then [ (named own.mirror) ] else [ ]);
  data = map named (own.dataDisks or [ ]);
  all = boot ++ data;
  repeated = builtins.filter (disk: builtins.length (builtins.filter (other: other == disk) all) > 1) all;
  level = own.dataRaid or (if builtins.length data > 2 then "raid10" else "raid1");
  levels = {
    raid0 = 0;
    raid1 = 1;
    raid10 = 10;
  };
in
if repeated != [ ] then
  throw "the disk `${builtins.head repeated}` is named twice"
else if own ? dataRaid && builtins.length data < 2 then
  throw "`dataRaid` needs at least two `dataDisks`"
else
  {
    inherit boot data all;
    dataLevel = levels.${level} or (throw "`dataRaid` is raid0, raid1 or raid10, not `${level}`");
  }
