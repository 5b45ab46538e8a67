# systemd-networkd's units for a machine's link to the cluster: one card or a bond, with or without a VLAN.
lib: network: own:
let
  bond = own.bond or [ ];
  vlan = own.vlan or network.vlan or null;
  link = if bond == [ ] then { MACAddress = own.mac; } else { Name = "bond0"; };
  addressed = {
    address = [ "${own.address}/${toString network.prefixLength}" ];
    gateway = [ network.gateway ];
    dns = network.nameservers;
  };
in
lib.mkMerge [
  (lib.mkIf (vlan == null) {
    networks."10-cluster" = addressed // {
      matchConfig = link;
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
    # The VLAN has its link's MAC address, so its own file must match first.
    networks."10-cluster" = addressed // {
      matchConfig.Name = "cluster";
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
