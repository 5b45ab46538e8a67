# A machine's first start: it begins the cluster or joins it, as the inventory says (packaging/first-boot). One that joins
# waits for its token in /etc/hearth/token, which the installer or somebody writes. With a token, the first machine joins too.
{ config, lib, ... }:
let
  cfg = config.services.hearth;
  own = cfg.cluster.nodes.${cfg.node};
in
{
  options.services.hearth.firstBoot.enable = lib.mkOption {
    type = lib.types.bool;
    default = true;
    description = ''
      Whether the machine creates or joins the cluster on its first boot. Otherwise run `hearth up` or `hearth join`.
    '';
  };

  config = lib.mkIf (cfg.enable && cfg.firstBoot.enable) {
    environment.etc."hearth/machine".text = ''
      NODE=${cfg.node}
      MAC=${own.mac or ""}
      ADDRESS=${own.address}
      KINDLING="${lib.concatMapStringsSep " " (peer: peer.address) cfg.spec.peers}"
      DOMAIN=${cfg.cluster.domain}
      UNIT=hearth.target
    ''
    + lib.optionalString (cfg.node == cfg.cluster.first) ''
      BEGIN=yes
    '';

    systemd.services.hearth-first-boot = {
      overrideStrategy = "asDropin";
      wantedBy = [ "multi-user.target" ];
      path = [ cfg.package ] ++ cfg.programs ++ cfg.extraPrograms;
    };
  };
}
