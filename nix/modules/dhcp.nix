# DHCP and PXE for the machines that this one installs: dnsmasq, with the configuration that `hearth metal dhcp` prints.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.hearth;
  ipxe = pkgs.ipxe.override { additionalTargets."bin-x86_64-efi/snponly.efi" = null; };
in
{
  options.services.hearth.dhcp = {
    interface = lib.mkOption {
      type = lib.types.nullOr lib.types.str;
      default = null;
      example = "eno1";
      description = "The interface on which machines are led to this node's installer. `null` serves none.";
    };
    arguments = lib.mkOption {
      type = lib.types.listOf lib.types.str;
      default = [ "--proxy" ];
      example = [
        "--first=10.90.0.100"
        "--last=10.90.0.199"
      ];
      description = "Further arguments of `hearth metal dhcp`. By default, another DHCP server assigns the addresses.";
    };
  };

  config = lib.mkIf (cfg.enable && cfg.dhcp.interface != null) {
    systemd.services.hearth-dhcp = {
      description = "Hearth: DHCP and PXE";
      wantedBy = [ "hearth.target" ];
      partOf = [ "hearth.target" ];
      wants = [ "network-online.target" ];
      after = [ "network-online.target" ];
      startLimitIntervalSec = 0;
      environment.HOME = "/root";
      script = ''
        ${cfg.package}/bin/hearth metal dhcp --ipxe-dir ${ipxe} --interface ${
          lib.escapeShellArgs ([ cfg.dhcp.interface ] ++ cfg.dhcp.arguments)
        } >"$RUNTIME_DIRECTORY/dnsmasq.conf"
        exec ${pkgs.dnsmasq}/bin/dnsmasq --keep-in-foreground --pid-file= --conf-file="$RUNTIME_DIRECTORY/dnsmasq.conf" \
          --dhcp-leasefile="$STATE_DIRECTORY/leases"
      '';
      serviceConfig = {
        RuntimeDirectory = "hearth-dhcp";
        StateDirectory = "hearth-dhcp";
        # It fails until the first boot has created the node.
        Restart = "on-failure";
        RestartSec = 15;
      };
    };

    # DHCP, TFTP and proxy DHCP.
    networking.firewall.interfaces.${cfg.dhcp.interface}.allowedUDPPorts = lib.optionals cfg.openFirewall [
      67
      69
      4011
    ];
  };
}
