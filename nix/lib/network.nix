# systemd-networkd's units for a machine's link to the cluster: one card or a bond, with or without a VLAN and a bridge.
lib: network: own:
let
  bond = own.bond or [ ];
  vlan = own.vlan or network.vlan or null;
  bridge = own.bridge or network.bridge or null;
  # Not `MACAddress`: VLANs and bridges on the card, the agent's included, have the same.
  link = if bond == [ ] then { PermanentMACAddress = own.mac; } else { Name = "bond0"; };
  uplink = if vlan == null then link else { Name = "cluster"; };
in
lib.mkMerge [
  {
    networks."10-cluster" = {
      matchConfig = if bridge == null then uplink else { Name = bridge; };
      address = [ "${own.address}/${toString network.prefixLength}" ];
      gateway = [ network.gateway ];
      dns = network.nameservers;
    };
  }
  (lib.mkIf (bridge != null) {
    netdevs."10-bridge".netdevConfig = {
      Name = bridge;
      Kind = "bridge";
      MACAddress = own.mac;
    };
    networks."15-bridge-port" = {
      matchConfig = uplink;
      bridge = [ bridge ];
      linkConfig.RequiredForOnline = "enslaved";
    };
  })
  (lib.mkIf (vlan != null) {
    netdevs."10-cluster" = {
      netdevConfig = {
        Name = "cluster";
        Kind = "vlan";
      };
      vlanConfig.Id = vlan;
    };
    networks."20-trunk" = {
      matchConfig = link;
      vlan = [ "cluster" ];
      networkConfig.LinkLocalAddressing = "no";
      linkConfig.RequiredForOnline = "carrier";
    };
  })
  (lib.mkIf (bond != [ ]) {
    netdevs."10-bond0" = {
      netdevConfig = {
        Name = "bond0";
        Kind = "bond";
        MACAddress = own.mac;
      };
      bondConfig = {
        Mode = own.bondMode or "802.3ad";
        MIIMonitorSec = "100ms";
      };
    };
    networks."30-bond0-ports" = {
      matchConfig.PermanentMACAddress = toString ([ own.mac ] ++ bond);
      bond = [ "bond0" ];
      linkConfig.RequiredForOnline = "no";
    };
  })
]
