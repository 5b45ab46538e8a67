# Installs the programs, the node spec and the systemd units. The units are those of the Debian package (packaging/systemd).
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
  acceptFrom =
    family: addresses:
    lib.optionalString (addresses != [ ]) ''
      ${family} saddr { ${lib.concatStringsSep ", " addresses} } accept
    '';
  ports = import ../lib/ports.nix cfg.spec;
  programs = cfg.programs ++ cfg.extraPrograms;

  # hearthd validates the spec and its overrides while the system is built.
  spec =
    let
      written = (pkgs.formats.toml { }).generate "node.toml" cfg.spec;
    in
    pkgs.runCommand "node.toml" { } ''
      ${cfg.package}/bin/hearthd validate --node ${written} --data-dir "$PWD/empty"
      cp ${written} $out
    '';

  # Ceph is large, and a QEMU with it has to be compiled.
  hasCeph = cfg.spec ? overrides.agent.ceph;
  packagesFor =
    name:
    {
      ceph-client = lib.optional hasCeph pkgs.ceph-client;
      qemu_kvm = [ (pkgs.qemu_kvm.override { cephSupport = hasCeph; }) ];
    }
    .${name} or [ pkgs.${name} ];

  dropIn = {
    overrideStrategy = "asDropin";
    # One restart after the activation, not a stop before it: HA guests survive only seconds without their lease.
    stopIfChanged = false;
    restartTriggers = [ spec ];
    path = programs;
    # Until then there are no certificates, or the first boot still runs the processes.
    unitConfig.ConditionPathExists = "${data}/${
      if cfg.firstBoot.enable then "first-boot-done" else "conf/cluster.toml"
    }";
  };
in
{
  options.services.hearth = {
    enable = lib.mkEnableOption "Hearth, a private cloud";

    package = mkOption {
      type = types.package;
      default = pkgs.callPackage ../package.nix { inherit (cfg) commit; };
      defaultText = lib.literalExpression "pkgs.callPackage ./package.nix { }";
      description = "The programs `hearth` and `hearthd`, with their units.";
    };

    commit = mkOption {
      type = types.nullOr types.str;
      default = null;
      internal = true;
      description = "The commit that the default package reports in its version. The flake sets it.";
    };

    cluster = mkOption {
      type = types.attrs;
      apply = import ../lib/inventory.nix;
      default = import ../cluster.nix;
      defaultText = lib.literalExpression "import ./cluster.nix";
      description = "The inventory: the machines of the cluster.";
    };

    node = mkOption {
      type = types.str;
      example = "node01";
      description = "The name of this machine in the inventory.";
    };

    openFirewall = mkOption {
      type = types.bool;
      default = true;
      description = "Whether to open the ports that the node spec serves to clients, and all ports to the inventory's machines.";
    };

    programs = mkOption {
      type = types.listOf types.package;
      default = lib.concatMap packagesFor (lib.unique (import ../lib/programs.nix));
      defaultText = lib.literalMD "those of `packaging/host-programs`";
      description = "Packages in the `PATH` of Hearth's units.";
    };

    extraPrograms = mkOption {
      type = types.listOf types.package;
      default = [ ];
      example = lib.literalExpression "[ pkgs.firecracker ]";
      description = "Packages in addition to `programs`.";
    };
  };

  config = lib.mkIf cfg.enable {
    # `hearth down` and `hearth doctor` run the programs too.
    environment.systemPackages = [ cfg.package ] ++ map lib.lowPrio programs;

    # QEMU's own firmware has no Secure Boot keys.
    environment.etc."qemu/firmware/40-hearth-secure-boot.json".text = builtins.toJSON {
      description = "OVMF with Secure Boot and Microsoft's keys";
      interface-types = [ "uefi" ];
      mapping = {
        device = "flash";
        executable.filename = pkgs.OVMFFull.firmware;
        executable.format = "raw";
        nvram-template.filename = pkgs.OVMFFull.variablesMs;
        nvram-template.format = "raw";
      };
      targets = lib.singleton {
        architecture = "x86_64";
        machines = [ "pc-q35-*" ];
      };
      features = [
        "enrolled-keys"
        "requires-smm"
        "secure-boot"
      ];
      tags = [ ];
    };

    systemd.tmpfiles.rules = [
      "d ${data} 0700 root root -"
      "d ${data}/conf 0755 root root -"
      "L+ ${data}/conf/node.toml - - - - ${spec}"
    ];

    # Not an activation script: units are stopped before those run, and lose their private directories.
    system.preSwitchChecks.hearthRescueBackups = ''
      case "''${2:-}" in
        switch | boot | test) PATH=${pkgs.coreutils}/bin:${pkgs.findutils}/bin ${cfg.package}/lib/hearth/rescue-backups ;;
      esac
    '';

    systemd.packages = [ cfg.package ];
    systemd.targets.hearth.wantedBy = [ "multi-user.target" ];
    systemd.services = {
      hearth-guests = {
        overrideStrategy = "asDropin";
        wantedBy = [ "multi-user.target" ];
        path = programs;
        # Stopping this unit shuts every guest down.
        restartIfChanged = false;
      };
      "hearth@" = dropIn;
      "hearth-agent@" = dropIn;
      "hearth-guard@" = dropIn;
      hearth-units = dropIn // {
        path = [ cfg.package ] ++ programs;
        # Release 0.1.0 linked one file per process. Left in place, they would count as edits and hide the spec.
        preStart = "find ${data}/conf -maxdepth 1 -lname '${builtins.storeDir}/*' ! -name node.toml -delete";
      };
    };

    boot.kernelModules = [
      "kvm-amd"
      "kvm-intel"
      "vfio_pci"
      "vhost_net"
      "tun"
      "br_netfilter"
    ];
    # The agent turns filtering on for its own bridges. The host's firewall must not see the frames of the others.
    boot.kernel.sysctl = {
      "net.bridge.bridge-nf-call-iptables" = lib.mkDefault 0;
      "net.bridge.bridge-nf-call-ip6tables" = lib.mkDefault 0;
    };

    # Otherwise a restart of networkd deletes the agent's routes and rules.
    systemd.network.config.networkConfig = {
      ManageForeignRoutes = lib.mkDefault false;
      ManageForeignRoutingPolicyRules = lib.mkDefault false;
    };

    # The agent's own tables are in nftables, too; the two leave each other alone.
    networking.nftables.enable = true;
    networking.firewall = {
      # Guests have routes of their own to and from their machine.
      checkReversePath = "loose";
      allowedTCPPorts = lib.optionals cfg.openFirewall ports.tcp;
      allowedUDPPorts = lib.optionals cfg.openFirewall ports.udp;
      # A drop in any table is final, so guests pass here, and the agent's tables limit what they reach.
      extraReversePathFilterRules = ''
        iifname "hbf*" accept
        iifname "hv*" accept
      '';
      extraForwardRules = ''
        iifname "hbf*" accept
        iifname "hv*" accept
        oifname "hv*" accept
        meta mark 0x484c0000 accept
      '';
      extraInputRules = ''
        iifname "hwg0" udp dport 14789 accept
        iifname "hv*" accept
      ''
      # The cluster's machines trust each other: Chainfire, guest networks and live migration use further ports.
      + lib.optionalString cfg.openFirewall (
        acceptFrom "ip" (lib.filter (lib.hasInfix ".") others) + acceptFrom "ip6" (lib.filter (lib.hasInfix ":") others)
      );
    };
  };
}
