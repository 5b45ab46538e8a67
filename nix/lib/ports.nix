# The ports on which a node spec's processes serve clients: those of the role table, and those that its overrides add or move.
# Needs Nix's builtins only.
spec:
let
  inherit (builtins) concatMap filter match;

  portOf = address: builtins.fromJSON (builtins.head (match ".*:([0-9]+)" address));
  isLoopback = address: match "(127\\.|[[]::1]).*" address != null;
  publicPorts = addresses: map portOf (filter (address: !isLoopback address) addresses);

  # Each function gets a role's row and its overrides.
  byRole = {
    flashdns =
      role: settings:
      let
        onPublicAddresses = ports: if settings.public_addresses or [ ] == [ ] then [ ] else ports;
        plain = (if settings ? listen_dns then publicPorts settings.listen_dns else role.udp) ++ onPublicAddresses [ 53 ];
        encryptedListeners = settings.listen_dot or [ ] ++ settings.listen_doh or [ ];
        encrypted =
          if settings ? tls_certificate && encryptedListeners == [ ] then
            onPublicAddresses [
              443
              853
            ]
          else
            publicPorts encryptedListeners;
        api = filter (port: !builtins.elem port role.udp) role.tcp;
      in
      {
        tcp = api ++ plain ++ encrypted;
        udp = plain;
      };

    flaredb-pd = role: settings: {
      tcp = [
        (builtins.elemAt role.tcp 0)
        (settings.v1_txn_port or (builtins.elemAt role.tcp 1))
        (settings.v1_raw_port or (builtins.elemAt role.tcp 2))
      ];
      inherit (role) udp;
    };

    # `hearth metal publish` turns network boot on without a change of the spec.
    kindling = role: settings: {
      tcp = role.tcp ++ (if settings ? netboot.listen then publicPorts [ settings.netboot.listen ] else [ 8446 ]);
      inherit (role) udp;
    };
  };

  portsOf = role: (byRole.${role.name} or (_: _: role)) role (spec.overrides.${role.name} or { });
  all = map portsOf (import ./roles.nix spec);
  sorted = ports: builtins.sort builtins.lessThan (map builtins.head (builtins.attrValues (builtins.groupBy toString ports)));
in
{
  tcp = sorted (concatMap (ports: ports.tcp) all);
  udp = sorted (concatMap (ports: ports.udp) all);
}
