# Everything that follows from an inventory: each machine's system, the installer images and the rollout command.
{
  nixpkgs,
  disko,
  commit ? null,
}:
{
  # The contents of a file like cluster.nix.
  inventory,
  # NixOS modules for every machine.
  modules ? [ ],
  # A directory in which NODE/configuration.nix, if it exists, replaces that machine's default modules.
  nodes ? null,
}:
let
  system = "x86_64-linux";
  inherit (nixpkgs) lib;
  pkgs = nixpkgs.legacyPackages.${system};
  cluster = import ./inventory.nix inventory;

  modulesOf =
    node:
    if nodes != null && builtins.pathExists (nodes + "/${node}/configuration.nix") then
      [ (nodes + "/${node}/configuration.nix") ]
    else
      [
        (import ./machine.nix node)
        (import ./disk.nix node)
      ];

  machines = lib.mapAttrs (
    node: own:
    lib.nixosSystem {
      inherit system;
      modules = [
        disko.nixosModules.disko
        { services.hearth = { inherit cluster commit; }; }
      ]
      ++ modulesOf node
      ++ modules
      ++ own.modules or [ ];
    }
  ) cluster.nodes;

  installer =
    medium:
    lib.nixosSystem {
      inherit system;
      modules = [
        medium
        {
          hearth.netboot = {
            inherit cluster;
            machines = lib.mapAttrs (_: machine: machine.config) machines;
          };
        }
      ];
    };
  netboot = installer ../netboot/netboot-base.nix;

  plan = lib.concatMapStrings (
    node: "${node} ${cluster.nodes.${node}.address} ${machines.${node}.config.system.build.toplevel}\n"
  ) (lib.attrNames machines);
in
{
  nixosConfigurations = machines // {
    inherit netboot;
  };

  packages.${system} = {
    # Kernel, initramfs and iPXE script, and the binary cache with the machines' systems.
    netboot = pkgs.symlinkJoin {
      name = "hearth-netboot";
      paths = [
        netboot.config.system.build.kernel
        netboot.config.system.build.netbootRamdisk
        netboot.config.system.build.netbootIpxeScript
      ];
      postBuild = "ln -s ${netboot.config.system.build.hearthCache} $out/cache";
    };

    iso = (installer ../netboot/iso.nix).config.system.build.isoImage;

    rollout = pkgs.writeShellScriptBin "hearth-rollout" ''
      HEARTH_PLAN=${pkgs.writeText "hearth-rollout-plan" plan}
      ${builtins.readFile ../update/rollout.sh}
    '';
  };
}
