# The installer, for network boot and for the ISO image: NixOS in memory, which copies a machine's system from a binary cache.
# People come in over SSH with a key of the inventory, and in no other way.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.hearth.netboot;

  machines = lib.mapAttrs (_: system: { inherit system; }) cfg.systems // cfg.machines;

  closureDigest = pkgs.writeShellApplication {
    name = "hearth-closure-digest";
    runtimeInputs = [
      config.nix.package
      pkgs.coreutils
    ];
    text = builtins.readFile ./closure-digest.sh;
  };

  cache = pkgs.mkBinaryCache {
    name = "hearth-systems";
    rootPaths = lib.mapAttrsToList (_: machine: machine.system.build.toplevel) machines;
  };

  # `uefi`, `bios` or `any`.
  firmwareFor =
    { grub, systemd-boot, ... }:
    let
      hasBootSector = lib.any (boot: lib.any (device: device != "nodev") boot.devices) grub.mirroredBoots;
    in
    if systemd-boot.enable || (grub.enable && !hasBootSector) then
      "uefi"
    else if grub.enable && !grub.efiSupport then
      "bios"
    else
      "any";

  # MAC, node, serial number or path of its disk, a directory that describes its system, and its further disks.
  line =
    node: machine:
    let
      own = cfg.cluster.nodes.${node};
      disks = import ../lib/disks.nix own;
      names = map (lib.removePrefix "/dev/disk/by-serial/") disks.all;
      # A reference to the system would put it into the image.
      toplevel = builtins.unsafeDiscardStringContext machine.system.build.toplevel;
      digest = pkgs.runCommand "hearth-${node}-digest" { allowedReferences = [ ]; } ''
        HOME=$PWD ${lib.getExe closureDigest} file://${cache} ${toplevel} >$out
      '';
      directory = pkgs.linkFarm "hearth-${node}" {
        inherit digest;
        boot-disks = pkgs.writeText "boot-disks" (toString (lib.length disks.boot));
        firmware = pkgs.writeText "firmware" (if machine ? boot then firmwareFor machine.boot.loader else "any");
        partition = machine.system.build.diskoScript;
        toplevel = pkgs.writeText "toplevel" toplevel;
      };
    in
    "${own.mac} ${node} ${lib.head names} ${directory} ${toString (lib.tail names)}";
in
{
  imports = [
    ../modules/disks.nix
    ../modules/hardware.nix
    ../modules/install-report.nix
  ];

  options.hearth.netboot = {
    cluster = lib.mkOption {
      type = lib.types.attrs;
      apply = import ../lib/inventory.nix;
      default = import ../cluster.nix;
      defaultText = lib.literalExpression "import ./cluster.nix";
      description = "The inventory: the machines of the cluster.";
    };
    machines = lib.mkOption {
      type = lib.types.attrsOf lib.types.raw;
      default = { };
      description = "`config` of the machines that can be installed, by node.";
    };
    systems = lib.mkOption {
      type = lib.types.attrsOf lib.types.raw;
      default = { };
      description = "Like `machines`, but with each machine's `config.system`. The installer cannot check their boot mode.";
    };
  };

  config = {
    system.build.hearthCache = cache;

    services.openssh = {
      enable = true;
      settings = {
        # On by default, also where there are keys.
        PasswordAuthentication = false;
        KbdInteractiveAuthentication = false;
        PermitRootLogin = lib.mkForce "prohibit-password";
      };
    };
    users.users.root.openssh.authorizedKeys.keys = cfg.cluster.sshKeys;
    warnings = lib.optional (
      cfg.cluster.sshKeys == [ ]
    ) "the cluster's inventory has no sshKeys: nobody can log in to its machines over the network";

    boot.kernelParams = [
      "console=tty0"
      "console=${cfg.cluster.console or "ttyS0,115200"}"
    ];

    # Assembling an old array would write to disks that are not in the inventory.
    boot.swraid.mdadmConf = "AUTO -all";

    environment.etc."hearth/machines".text =
      lib.concatStringsSep "\n" (lib.mapAttrsToList line machines) + "\n";

    systemd.services.hearth-install = {
      description = "Hearth: installs this machine";
      wantedBy = [ "multi-user.target" ];
      wants = [ "network-online.target" ];
      after = [ "network-online.target" ];
      environment.HOME = "/root";
      path = [
        closureDigest
        config.nix.package
        config.systemd.package
        pkgs.lvm2
        pkgs.mdadm
        pkgs.nixos-install-tools
        pkgs.util-linux
      ];
      serviceConfig = {
        Type = "exec";
        ExecStart = pkgs.writeShellScript "hearth-install" (builtins.readFile ./install.sh);
        StandardOutput = "journal+console";
        StandardError = "journal+console";
        Restart = "on-failure";
        RestartSec = 30;
      };
    };
  };
}
