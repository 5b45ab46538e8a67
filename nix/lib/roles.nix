# The roles of hearthd that a node spec runs, as rows of roles.json. A test generates that file from the role table. Needs Nix's
# builtins only.
spec:
let
  inherit (builtins) any elem filter;
  hasPublicName = spec ? public.name || spec ? public.url || spec ? public.address;
  isSelected = role: any (set: elem set spec.roles) (if hasPublicName then role.setsWithPublicName else role.sets);
  isReplaced = role: elem "control-plane" spec.roles && !role.besideControlPlane;
  isDisabled = role: elem role.name (spec.disabled_roles or [ ]);
in
filter (role: isSelected role && !isReplaced role && !isDisabled role) (builtins.fromJSON (builtins.readFile ./roles.json))
