# Evaluates clusters with the flake's `mkCluster`: the flake's own, and one as a user's flake would define it. Needs checkouts of
# nixpkgs and disko, and builds nothing.
{ nixpkgs, disko }:
let
  lib = import (nixpkgs + "/lib");
  flake = (import ../flake.nix).outputs {
    self.rev = "1a2b3c4d5e6f";
    nixpkgs = {
      lib = lib // {
        nixosSystem =
          { system, modules }:
          import (nixpkgs + "/nixos/lib/eval-config.nix") {
            inherit lib;
            system = null;
            modules = modules ++ [ { nixpkgs.hostPlatform = system; } ];
          };
      };
      legacyPackages.x86_64-linux = import nixpkgs { system = "x86_64-linux"; };
    };
    disko.nixosModules.disko = disko + "/module.nix";
  };

  own = flake.lib.mkCluster {
    inventory = import ../cluster.nix // {
      first = "alpha";
      nodes.alpha = {
        mac = "52:54:00:90:00:0a";
        bond = [ "52:54:00:90:00:0b" ];
        vlan = 7;
        address = "10.90.0.21";
        disk = "/dev/disk/by-id/wwn-0x5000c500a1b2c3d4";
        console = "ttyS1,115200";
        modules = lib.singleton {
          services.hearth = {
            disabledRoles = [ "flaredb-gateway" ];
            dhcp.interface = "cluster";
            spec.overrides.agent.labels.rack = "b";
            spec.overrides.flashdns.public_addresses = [ "10.90.0.21" ];
          };
        };
      };
      nodes.beta = {
        mac = "52:54:00:90:00:0c";
        address = "10.90.0.22";
        diskSerial = "first";
        mirror = "second";
        bridge = "vmbr0";
        dataDisks = [ "data" ];
      };
      nodes.gamma = {
        mac = "52:54:00:90:00:0d";
        address = "10.90.0.23";
        diskSerial = "third";
        roles = [ "witness" ];
      };
    };
  };

  describe =
    { config, ... }:
    {
      failed = map (assertion: assertion.message) (lib.filter (assertion: !assertion.assertion) config.assertions);
      mounts = lib.mapAttrs (_: mount: mount.device) config.fileSystems;
      drivers = config.boot.initrd.availableKernelModules;
      firmware = config.hardware.enableRedistributableFirmware;
      ports = { inherit (config.networking.firewall) allowedTCPPorts allowedUDPPorts; };
      spec = config.services.hearth.spec or null;
      kernelParams = config.boot.kernelParams;
      networkUnits = lib.mapAttrs (_: unit: unit.text) config.systemd.network.units;
      # Forces the rest of the configuration.
      system = config.system.build.toplevel.drvPath;
    };

  node01 = flake.nixosConfigurations.node01.config;
in
{
  machines = {
    node01 = describe flake.nixosConfigurations.node01;
    alpha = describe own.nixosConfigurations.alpha;
    beta = describe own.nixosConfigurations.beta;
    gamma = describe own.nixosConfigurations.gamma;
    netboot = describe own.nixosConfigurations.netboot;
  };
  rollout = own.packages.x86_64-linux.rollout.drvPath;
  netboot = own.packages.x86_64-linux.netboot.drvPath;
  commit = node01.services.hearth.package.HEARTH_COMMIT;
  iso = own.packages.x86_64-linux.iso.drvPath;
  vmTest = flake.checks.x86_64-linux.cluster.driver.drvPath;
  guestsUnit = node01.systemd.units."hearth-guests.service".text;
  # What the tests run for real.
  partition = node01.disko.devices._disko;
  mirror = own.nixosConfigurations.beta.config.disko.devices._disko;
  firewall = node01.networking.nftables.tables.nixos-fw.content;
}
