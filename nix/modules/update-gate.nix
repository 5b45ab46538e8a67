# Another system on a running machine, at no risk: `hearth-try-system SYSTEM` starts it once, and it stays only when the
# cluster is well on it. Needs systemd-boot, whose default and next entries the firmware keeps.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.hearth;
  hasChainfire = if lib.elem "control-plane" cfg.spec.roles || lib.elem "witness" cfg.spec.roles then "yes" else "no";
  inherit (config.boot.loader) efi systemd-boot;
  boot = lib.defaultTo efi.efiSysMountPoint systemd-boot.xbootldrMountPoint;
in
{
  options.services.hearth.updateGate = {
    enable = lib.mkOption {
      type = lib.types.bool;
      default = config.boot.loader.systemd-boot.enable;
      defaultText = lib.literalExpression "config.boot.loader.systemd-boot.enable";
      description = "Whether to install `hearth-try-system`, which rolls back a new system that is not healthy.";
    };
    limit = lib.mkOption {
      type = lib.types.ints.positive;
      default = 600;
      description = "Seconds after boot within which a new system must become healthy.";
    };
  };

  config = lib.mkIf (cfg.enable && cfg.updateGate.enable) {
    assertions = [
      {
        assertion = config.boot.loader.systemd-boot.enable;
        message = "services.hearth.updateGate needs boot.loader.systemd-boot: it selects the next boot entry through EFI variables.";
      }
    ];

    environment.systemPackages = [
      (pkgs.writeShellScriptBin "hearth-try-system" ''
        HEARTH_HAS_CHAINFIRE=${hasChainfire}
        HEARTH_BOOT_ENTRIES=${boot}/loader/entries
        ${builtins.readFile ../update/try-system.sh}
      '')
    ];

    # The generation to fall back to must outlive the trial.
    systemd.services.nix-gc = lib.mkIf config.nix.gc.automatic {
      unitConfig.ConditionPathExists = "!/var/lib/hearth-update/trial";
    };

    systemd.services.hearth-update-gate = {
      description = "Hearth health check of a new system";
      wantedBy = [ "multi-user.target" ];
      after = [ "hearth.target" ];
      path = [
        cfg.package
        config.nix.package
        config.systemd.package
      ];
      environment = {
        HOME = "/root";
        HEARTH_HAS_CHAINFIRE = hasChainfire;
        HEARTH_UPDATE_LIMIT = toString cfg.updateGate.limit;
      };
      unitConfig.ConditionPathExists = "/var/lib/hearth-update/trial";
      serviceConfig = {
        Type = "oneshot";
        ExecStart = pkgs.writeShellScript "hearth-update-gate" (builtins.readFile ../update/gate.sh);
        TimeoutStartSec = cfg.updateGate.limit + 300;
      };
    };
  };
}
