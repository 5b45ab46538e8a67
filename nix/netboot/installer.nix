# The installer, for network boot and for the ISO image: NixOS in memory, with the systems of the inventory's machines.
# People come in over SSH with a key of the inventory, and in no other way.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.hearth.netboot;

  # MAC, node, serial number or path of its disk, a folder with its system and the script that makes its partitions, and its further disks.
  machine =
    node: system:
    let
      own = cfg.cluster.nodes.${node};
      disks = map (lib.removePrefix "/dev/disk/by-serial/") (import ../lib/disks.nix own).all;
      folder = pkgs.linkFarm "hearth-${node}" [
        {
          name = "toplevel";
          path = system.build.toplevel;
        }
        {
          name = "partition";
          path = system.build.diskoScript;
        }
      ];
    in
    "${own.mac} ${node} ${lib.head disks} ${folder} ${toString (lib.tail disks)}";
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
      default = import ../cluster.nix;
      defaultText = lib.literalExpression "import ./cluster.nix";
      description = "The inventory: the machines of the cluster.";
    };
    systems = lib.mkOption {
      type = lib.types.attrsOf lib.types.raw;
      default = { };
      description = "`config.system` of the machines that can be installed, by node.";
    };
  };

  config = {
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
      lib.concatStringsSep "\n" (lib.mapAttrsToList machine cfg.systems) + "\n";

    systemd.services.hearth-install = {
      description = "Hearth: installs this machine";
      wantedBy = [ "multi-user.target" ];
      wants = [ "network-online.target" ];
      after = [ "network-online.target" ];
      path = [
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
