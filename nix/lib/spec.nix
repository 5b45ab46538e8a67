# The node spec (conf/node.toml) of one machine of the inventory. hearthd derives all processes and their settings from it.
# Needs Nix's builtins only.
#
#   import ./spec.nix (import ../cluster.nix) "node02"
cluster: node:
let
  inherit (builtins) elem filter;

  defaultSets = [
    "control-plane"
    "compute"
  ];
  sets = defaultSets ++ [ "witness" ];

  # Inventories of release 0.1.0 list services instead of role sets.
  setOf =
    name:
    let
      services = filter (service: service.path == [ name ]) (import ./services.nix).all;
    in
    if elem name sets then
      name
    else if services != [ ] then
      (builtins.head services).set
    else
      throw "unknown role `${name}` in the inventory; use `control-plane`, `compute`, both, or `witness`";

  rolesOf =
    name:
    let
      given = map setOf (cluster.nodes.${name}.roles or defaultSets);
    in
    filter (set: elem set given) sets;

  isPeer = name: name != node && rolesOf name != [ "compute" ];
in
{
  version = 1;
  name = node;
  inherit (cluster) domain;
  inherit (cluster.nodes.${node}) address;
  roles = rolesOf node;
  # Only keeps an empty machine from creating a second cluster. The data directory, a join token and a restore take precedence.
  joined = node != cluster.first;
  issuer = cluster.spec.issuer or "https://${cluster.nodes.${cluster.first}.address}:8443";
  peers = map (name: {
    inherit name;
    inherit (cluster.nodes.${name}) address;
  }) (filter isPeer (builtins.attrNames cluster.nodes));
}
// cluster.spec or { }
