# The nixpkgs attributes of packaging/host-programs. Needs Nix's builtins only.
let
  split = separator: text: builtins.filter builtins.isString (builtins.split separator text);
  lines = split "\n" (builtins.readFile ../../packaging/host-programs);
  rows = builtins.filter (line: builtins.match "(#.*)?" line == null) lines;
in
builtins.filter (name: name != "-") (map (row: builtins.elemAt (split " *; *" row) 4) rows)
