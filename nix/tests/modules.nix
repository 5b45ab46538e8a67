# The node spec that the modules produce for every machine of the inventory, with `options` added to `services.hearth`. Needs only
# the `lib` of nixpkgs: what the modules define for the rest of NixOS is not checked.
{
  nixpkgs,
  options ? { },
}:
let
  lib = import (nixpkgs + "/lib");

  anything = lib.mkOption {
    type = lib.types.anything;
    default = { };
  };

  machine =
    node:
    (lib.evalModules {
      specialArgs.pkgs = throw "the node spec needs no packages";
      modules = [
        ../modules
        { services.hearth = options; }
        {
          options = lib.genAttrs [
            "assertions"
            "boot"
            "environment"
            "networking"
            "system"
            "systemd"
            "warnings"
          ] (_: anything);
          config.services.hearth = {
            enable = true;
            inherit node;
          };
        }
      ];
    }).config.services.hearth;
in
lib.mapAttrs (node: _: { inherit (machine node) spec disabledRoles; }) (import ../cluster.nix).nodes
