# The per-service options of release 0.1.0, `services.hearth.PATH.{enable,settings}`, and what they mean in a node spec. This list
# is frozen: a newer role is configured through `services.hearth.spec.overrides.ROLE`. Needs Nix's builtins only.
let
  service = path: role: table: set: {
    inherit
      path
      role
      table
      set
      ;
  };

  # An option that is `null` has hearthd's default.
  withoutNulls =
    value:
    if builtins.isAttrs value then
      builtins.mapAttrs (_: withoutNulls) (
        removeAttrs value (builtins.filter (name: value.${name} == null) (builtins.attrNames value))
      )
    else if builtins.isList value then
      map withoutNulls value
    else
      value;
in
{
  all = [
    (service [ "chainfire" ] "chainfire" "chainfire" "control-plane")
    (service [ "aegis" ] "aegis" "aegis" "control-plane")
    (service [ "flashdns" ] "flashdns" "flashdns" "control-plane")
    (service [ "plasmavmc-server" ] "plasmavmc" "plasmavmc" "control-plane")
    (service [ "kindling" ] "kindling" "kindling" "control-plane")
    (service [ "flaredb" ] "flaredb-server" "flaredb" "control-plane")
    (service [ "flaredb" "pd" ] "flaredb-pd" "flaredb_pd" "control-plane")
    (service [ "flaredb" "gateway" ] "flaredb-gateway" "flaredb_gateway" "control-plane")
    (service [ "metrics" ] "metrics" "metrics" "control-plane")
    (service [ "plasmavmc-agent" ] "agent" "agent" "compute")
    (service [ "plasmavmc-agent" "guard" ] "guard" "guard" "compute")
  ];

  # `settings` has the shape of a configuration file. In an override, the keys of the role's own table are at the top.
  toOverrides =
    { path, table, ... }:
    settings:
    let
      given = withoutNulls settings;
      shared = removeAttrs given [ table ];
      unknown = builtins.attrNames (
        removeAttrs shared [
          "service"
          "tls"
          "chainfire_client"
        ]
      );
    in
    if unknown != [ ] then
      throw "services.hearth.${builtins.concatStringsSep "." path}.settings has no table `${builtins.head unknown}`; use `${table}`, `service`, `tls` or `chainfire_client`"
    else
      shared // given.${table} or { };
}
