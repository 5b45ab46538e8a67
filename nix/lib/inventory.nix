# The types of the inventory's keys. Returns the inventory, or fails with all its mistakes. Needs Nix's builtins only.
#
#   import ./inventory.nix (import ../cluster.nix)
inventory:
let
  inherit (builtins)
    attrNames
    concatLists
    concatMap
    concatStringsSep
    elem
    filter
    genList
    isAttrs
    isList
    isString
    length
    ;

  # A type is a function of a value's path and the value, and returns a list of mistakes.
  scalar =
    expected: isValid: path: value:
    if isValid value then [ ] else [ "`${path}` must be ${expected}" ];
  matching = expected: pattern: scalar expected (value: isString value && builtins.match pattern value != null);
  between =
    low: high:
    scalar "a number from ${toString low} to ${toString high}" (value: builtins.isInt value && low <= value && value <= high);
  oneOf = values: scalar "one of ${concatStringsSep ", " values}" (value: elem value values);
  anything = _: _: [ ];
  nullOr =
    type: path: value:
    if value == null then [ ] else type path value;
  listOf =
    type: path: values:
    if isList values then
      concatLists (genList (index: type "${path}[${toString index}]" (builtins.elemAt values index)) (length values))
    else
      [ "`${path}` must be a list" ];
  attrsOf =
    typeOf: path: values:
    if isAttrs values then
      concatMap (key: typeOf key "${path}.${key}" values.${key}) (attrNames values)
    else
      [ "`${path}` must be an attribute set" ];
  record =
    required: optional: path: value:
    let
      types = required // optional;
      unknown = keyPath: _: [ "`${keyPath}` is not a known key; use ${concatStringsSep ", " (attrNames types)}" ];
      missing = filter (key: isAttrs value && !(value ? ${key})) (attrNames required);
    in
    attrsOf (key: types.${key} or unknown) path value ++ map (key: "`${path}.${key}` is missing") missing;

  text = scalar "a string" isString;
  word = matching "a string without spaces" "[^[:space:]]+";
  mac = matching "a MAC address such as 52:54:00:90:00:01" "([[:xdigit:]]{2}:){5}[[:xdigit:]]{2}";
  octet = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])";
  address = matching "an IP address without a prefix length" "(${octet}\\.){3}${octet}|[[:xdigit:]]*:[[:xdigit:]:.]+";
  vlan = nullOr (between 1 4094);
  bridge = nullOr (matching "an interface name of at most 15 characters" "[^[:space:]/]{1,15}");

  # Inventories of release 0.1.0 list services instead of role sets.
  roleNames = [
    "control-plane"
    "compute"
    "witness"
  ]
  ++ concatLists (filter (path: length path == 1) (map (service: service.path) (import ./services.nix).all));

  machine = record { inherit address; } {
    inherit bridge mac vlan;
    bond = listOf mac;
    bondMode = oneOf [
      "802.3ad"
      "active-backup"
      "balance-alb"
      "balance-rr"
      "balance-tlb"
      "balance-xor"
      "broadcast"
    ];
    console = word;
    dataDisks = listOf word;
    dataRaid = oneOf [
      "raid0"
      "raid1"
      "raid10"
    ];
    disk = word;
    diskSerial = word;
    extra = anything;
    mirror = word;
    modules = listOf anything;
    roles = listOf (oneOf roleNames);
  };

  network = record { } {
    inherit bridge vlan;
    gateway = address;
    nameservers = listOf text;
    prefixLength = between 1 128;
    timeServers = listOf word;
  };

  cluster =
    record
      {
        domain = word;
        first = nullOr word;
        nodes = attrsOf (_: machine);
      }
      {
        inherit network;
        console = word;
        extra = anything;
        # hearthd checks its keys.
        spec = attrsOf (_: anything);
        sshKeys = listOf text;
      };

  wrongTypes = cluster "inventory" inventory;

  # These are evaluated only if all types are right.
  machines = builtins.attrValues inventory.nodes;
  lowercase = builtins.replaceStrings [ "A" "B" "C" "D" "E" "F" ] [ "a" "b" "c" "d" "e" "f" ];
  repeated =
    kind: values:
    let
      groups = builtins.groupBy lowercase values;
    in
    map (value: "the ${kind} ${value} is used twice") (filter (value: length groups.${value} > 1) (attrNames groups));
  wrongFirst =
    if inventory.first == null then
      if inventory ? spec.issuer then [ ] else [ "without a `first` machine, `spec.issuer` must be the cluster's issuer, such as https://10.90.0.11:8443" ]
    else if inventory.nodes ? ${inventory.first} then
      [ ]
    else
      [ "`first` names `${inventory.first}`, which is not in `nodes`; if it is gone, set `first = null` and `spec.issuer`" ];
  conflicts =
    wrongFirst
    ++ repeated "address" (map (own: own.address) machines)
    ++ repeated "MAC address" (builtins.catAttrs "mac" machines ++ concatMap (own: own.bond or [ ]) machines);

  mistakes = if wrongTypes != [ ] then wrongTypes else conflicts;
in
if mistakes == [ ] then inventory else throw "the inventory is not valid:\n  ${concatStringsSep "\n  " mistakes}"
