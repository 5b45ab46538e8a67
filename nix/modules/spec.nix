# The options that make up the node spec: `services.hearth.spec`, and the per-service options of release 0.1.0, which feed it.
{ config, lib, ... }:
let
  inherit (lib) mkOption types;
  cfg = config.services.hearth;
  services = import ../lib/services.nix;
  fromInventory = import ../lib/spec.nix cfg.cluster cfg.node;
  listed = cfg.cluster.nodes.${cfg.node}.roles or fromInventory.roles;
  optionsOf = service: lib.getAttrFromPath service.path cfg;
  enabled = lib.filter (service: (optionsOf service).enable) services.all;
  enabledSets = lib.unique (map (service: service.set) enabled);
  # No option stands for `witness`.
  roleSets = if enabledSets == [ ] then fromInventory.roles else enabledSets;

  # The node would not work without these, so they run whatever the options say.
  requiredRoles =
    map (role: role.name) (lib.filter (role: role.required) (lib.importJSON ../lib/roles.json))
    # The guard fences the agent's HA guests.
    ++ lib.optional (!lib.elem "agent" cfg.disabledRoles) "guard";
  disabled = lib.partition (role: !lib.elem role requiredRoles) (lib.unique cfg.disabledRoles);

  value =
    types.nullOr (
      types.oneOf [
        types.bool
        types.int
        types.float
        types.str
        types.path
        (types.attrsOf value)
        (types.listOf value)
      ]
    )
    // {
      description = "TOML value";
    };
  table = types.attrsOf value;

  declare = service: {
    options.services.hearth = lib.setAttrByPath service.path {
      enable = mkOption {
        type = types.bool;
        default = lib.elem service.set listed || lib.elem (lib.head service.path) listed;
        defaultText = lib.literalMD "whether the inventory gives the machine the role `${service.set}`";
        description = "Whether `hearthd ${service.role}` runs on this machine.";
      };
      settings = mkOption {
        type = table;
        default = { };
        description = "Overrides for `hearthd ${service.role}`, in the shape of its configuration file.";
      };
    };
  };
in
{
  imports = map declare services.all;

  options.services.hearth = {
    spec = mkOption {
      type = table;
      default = { };
      example = {
        public.name = "cloud.example.com";
        overrides.agent.labels.rack = "b";
      };
      description = "The node spec, `conf/node.toml`. Its defaults come from the inventory.";
    };

    disabledRoles = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "metrics" ];
      description = "Roles of `hearthd` that do not run on this machine: the node spec's `disabled_roles`.";
    };
  };

  config.warnings = lib.optionals cfg.enable (
    map (role: "services.hearth: `${role}` is disabled, but runs because the node's other roles need it") disabled.wrong
  );

  config.services.hearth = lib.mkIf cfg.enable {
    spec = lib.mkMerge [
      (lib.mapAttrsRecursive (_: lib.mkDefault) (
        fromInventory // { roles = roleSets; }
      ))
      {
        overrides = lib.filterAttrs (_: overrides: overrides != { }) (
          lib.listToAttrs (
            map (
              service: lib.nameValuePair service.role (services.toOverrides service (optionsOf service).settings)
            ) enabled
          )
        );
      }
      # Only if it is used, because an earlier release refuses the key.
      (lib.mkIf (disabled.right != [ ]) { disabled_roles = disabled.right; })
    ];

    disabledRoles = map (service: service.role) (
      lib.filter (service: !(optionsOf service).enable && lib.elem service.set roleSets) services.all
    );
  };
}
