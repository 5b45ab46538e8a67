# What all of Hearth's processes on a machine have in common: the program, the inventory, units and configuration files. The
# units are those of the Debian package (packaging/systemd), which the program's package brings along.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) mkOption types;
  cfg = config.services.hearth;
  data = "/var/lib/hearth";
  others = map (machine: machine.address) (
    lib.attrValues (removeAttrs cfg.cluster.nodes [ cfg.node ])
  );
  toml = pkgs.formats.toml { };

  # Read by hearthd itself while the system is built: what it would refuse at its start is refused here.
  file =
    name: process:
    let
      written = toml.generate "${name}.toml" process.settings;
    in
    pkgs.runCommand "${name}.toml" { } ''
      ${cfg.package}/bin/hearthd ${process.role} --check-config --config ${written}
      cp ${written} $out
    '';
  files = lib.mapAttrs file cfg.processes;
in
{
  options.services.hearth = {
    enable = lib.mkEnableOption "Hearth, a private cloud";

    package = mkOption {
      type = types.package;
      default = pkgs.callPackage ../package.nix { };
      defaultText = lib.literalExpression "pkgs.callPackage ./package.nix { }";
      description = "The programs `hearth` and `hearthd`, with their units.";
    };

    cluster = mkOption {
      type = types.attrs;
      default = import ../cluster.nix;
      defaultText = lib.literalExpression "import ./cluster.nix";
      description = "The inventory: the machines of the cluster.";
    };

    node = mkOption {
      type = types.str;
      example = "node01";
      description = "Which machine of the inventory this one is.";
    };

    openFirewall = mkOption {
      type = types.bool;
      default = true;
      description = "Whether the other machines reach the ports that they need here.";
    };

    programs = mkOption {
      type = types.listOf types.package;
      default = [
        pkgs.bash
        pkgs.cdrkit
        pkgs.iproute2
        pkgs.nftables
        pkgs.qemu_kvm
        pkgs.util-linux
      ];
      defaultText = lib.literalMD "QEMU, nftables and others";
      description = "Programs that the processes call, besides those that every unit finds.";
    };

    processes = mkOption {
      internal = true;
      default = { };
      description = "The processes that run here, by name. The modules of the services fill it.";
      type = types.attrsOf (
        types.submodule {
          options = {
            role = mkOption { type = types.str; };
            unit = mkOption { type = types.str; };
            settings = mkOption { type = types.attrs; };
          };
        }
      );
    };
  };

  config = lib.mkIf cfg.enable {
    environment.systemPackages = [ cfg.package ];

    # `hearth cluster init` and `hearth join` leave the files alone that are there, and make what lacks: keys, certificates
    # and the list of processes.
    systemd.tmpfiles.rules = [
      "d ${data} 0700 root root -"
      "d ${data}/conf 0755 root root -"
    ]
    ++ lib.mapAttrsToList (name: path: "L+ ${data}/conf/${name}.toml - - - - ${path}") files;

    systemd.packages = [ cfg.package ];
    systemd.targets.hearth.wantedBy = [ "multi-user.target" ];
    systemd.services = {
      hearth-guests.wantedBy = [ "multi-user.target" ];
    }
    // lib.mapAttrs' (
      name: process:
      lib.nameValuePair process.unit {
        overrideStrategy = "asDropin";
        wantedBy = [ "hearth.target" ];
        restartTriggers = [ files.${name} ];
        path = cfg.programs;
        # Before that there are no certificates, or another unit still uses them.
        unitConfig.ConditionPathExists = "${data}/${
          if cfg.firstBoot.enable then "first-boot-done" else "conf/cluster.toml"
        }";
      }
    ) cfg.processes;

    boot.kernelModules = [
      "kvm-amd"
      "kvm-intel"
      "tun"
    ];

    # The agent's own tables are in nftables, too; the two leave each other alone.
    networking.nftables.enable = true;
    networking.firewall = {
      # Guests have routes of their own to and from their machine.
      checkReversePath = "loose";
      # People, and machines that want to join.
      allowedTCPPorts = lib.optionals cfg.openFirewall [
        5300
        8443
        8444
        8445
        8448
      ];
      allowedUDPPorts = lib.optionals cfg.openFirewall [ 5300 ];
      # The cluster's machines trust each other: the store, guests' networks and guests that move use further ports.
      extraInputRules = lib.optionalString (cfg.openFirewall && others != [ ]) ''
        ip saddr { ${lib.concatStringsSep ", " others} } accept
      '';
    };
  };
}
