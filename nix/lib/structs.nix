# What `hearthd` reads from its configuration files, taken from the sources of the structs that it reads them into: names,
# types and documentation of all keys. The modules make their options of it, so these never lag behind the program.
#
#   import ./structs.nix "chainfire"
#   => { table = { chainfire = { optional = false; description = "..."; type = { table = { ... }; }; }; ... }; }
#
# A type is "string", "bool", "unsigned", "any", { list = TYPE; }, { map = TYPE; }, { oneOf = [ NAME ... ]; } or
# { table = { KEY = { type, description, optional }; }; }. Needs Nix's builtins only, and sources as rustfmt leaves them.
role:
let
  inherit (builtins)
    concatStringsSep
    elem
    elemAt
    filter
    foldl'
    genList
    head
    isString
    mapAttrs
    match
    readFile
    replaceStrings
    split
    stringLength
    substring
    ;

  crates = ../../crates;

  own = {
    aegis = crates + "/aegis/iam-server/src/config.rs";
    agent = crates + "/plasmavmc/plasmavmc-agent/src/config.rs";
    chainfire = crates + "/chainfire/chainfire-server/src/config.rs";
    flaredb-gateway = crates + "/flaredb/flaredb-gateway/src/config.rs";
    flaredb-pd = crates + "/flaredb/flaredb-pd/src/config.rs";
    flaredb-server = crates + "/flaredb/flaredb-server/src/config.rs";
    flashdns = crates + "/flashdns/flashdns-server/src/config.rs";
    guard = crates + "/plasmavmc/plasmavmc-guard/src/config.rs";
    kindling = crates + "/kindling/kindling-server/src/config.rs";
    metrics = crates + "/flaredb/flaredb-metrics/src/config.rs";
    plasmavmc = crates + "/plasmavmc/plasmavmc-server/src/config.rs";
  };

  # Where the types are that several of them use.
  shared = [
    (crates + "/base/hearth-service/src/config.rs")
    (crates + "/chainfire/chainfire-client/src/config.rs")
    (crates + "/plasmavmc/plasmavmc-core/src/schedule/mod.rs")
    (crates + "/plasmavmc/plasmavmc-hypervisor/src/kvm/probe.rs")
  ];

  # Types that stand in the file as a text.
  texts = [
    "IpAddr"
    "Ipv4Addr"
    "Name"
    "Network"
    "PathBuf"
    "SocketAddr"
    "String"
  ];
  numbers = [
    "u8"
    "u16"
    "u32"
    "u64"
    "usize"
  ];

  # Enums are written in files with their names as `snake_case`.
  letters = text: genList (at: substring at 1 text) (stringLength text);
  capitals = letters "ABCDEFGHIJKLMNOPQRSTUVWXYZ";
  small = map (letter: "_" + letter) (letters "abcdefghijklmnopqrstuvwxyz");
  written =
    name:
    let
      snake = replaceStrings capitals small name;
    in
    substring 1 (stringLength snake) snake;

  # One line further. `open` names the struct or enum that the line is in; `description` and `optional` belong to the next
  # field.
  step =
    state: line:
    let
      documentation = match " *///? ?(.*)" line;
      attribute = match " *#\\[(.*)" line;
      type = match "pub (struct|enum) ([A-Za-z]+) [{]" line;
      field = match "    pub ([a-z0-9_]+): (.*)," line;
      variant = match "    ([A-Z][A-Za-z]*)," line;
      next = state // {
        description = [ ];
        optional = false;
      };
      add =
        what:
        next
        // {
          types = state.types // {
            ${state.open} = state.types.${state.open} // what;
          };
        };
    in
    if documentation != null then
      state // { description = state.description ++ documentation; }
    else if attribute != null then
      state
      // {
        optional = state.optional || match "serde\\(default.*" (head attribute) != null;
      }
    else if type != null then
      next
      // {
        open = elemAt type 1;
        types = state.types // {
          ${elemAt type 1} = { };
        };
      }
    else if line == "}" then
      next // { open = null; }
    else if state.open != null && field != null then
      add {
        ${head field} = {
          rust = elemAt field 1;
          description = concatStringsSep " " state.description;
          inherit (state) optional;
        };
      }
    else if state.open != null && variant != null then
      add { ${written (head variant)} = null; }
    else
      next;

  typesOf =
    file:
    (foldl' step {
      open = null;
      description = [ ];
      optional = false;
      types = { };
    } (filter isString (split "\n" (readFile file)))).types;

  types = foldl' (all: file: all // typesOf file) { } (shared ++ [ own.${role} ]);

  # A type as it stands in the source.
  typeOf =
    rust:
    let
      within =
        outer:
        let
          found = match "${outer}<(.*)>" rust;
        in
        if found == null then null else head found;
      map' = match "BTreeMap<String, (.*)>" rust;
      name = elemAt (match "(.*::)?([^:]*)" rust) 1;
    in
    if within "Option" != null then
      typeOf (within "Option")
    else if within "Vec" != null then
      { list = typeOf (within "Vec"); }
    else if map' != null then
      { map = typeOf (head map'); }
    else if rust == "bool" then
      "bool"
    else if elem rust numbers then
      "unsigned"
    else if elem name texts then
      "string"
    else if types ? ${name} then
      described types.${name}
    else
      "any";

  described =
    members:
    let
      names = builtins.attrNames members;
    in
    if names != [ ] && members.${head names} == null then
      { oneOf = names; }
    else
      {
        table = mapAttrs (_: field: {
          inherit (field) description;
          type = typeOf field.rust;
          optional = field.optional || match "Option<.*" field.rust != null;
        }) members;
      };
in
described types.Config
