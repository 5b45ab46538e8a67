# NixOS options from what `structs.nix` says of a configuration file.
lib:
let
  inherit (lib) mkOption types;

  typeOf =
    type:
    if type == "string" then
      types.str
    else if type == "bool" then
      types.bool
    else if type == "unsigned" then
      types.ints.unsigned
    else if type == "any" then
      types.anything
    else if type ? list then
      types.listOf (typeOf type.list)
    else if type ? map then
      types.attrsOf (typeOf type.map)
    else if type ? oneOf then
      types.enum type.oneOf
    else
      types.submodule { options = lib.mapAttrs (_: option) type.table; };

  # What is left out of the file has hearthd's own default.
  option =
    key:
    mkOption (
      {
        inherit (key) description;
      }
      // (
        if key.optional then
          {
            type = types.nullOr (typeOf key.type);
            default = null;
          }
        else
          { type = typeOf key.type; }
      )
    );

  # Without the keys that nobody has set.
  given =
    value:
    if lib.isAttrs value then
      lib.mapAttrs (_: given) (lib.filterAttrs (_: inner: inner != null) value)
    else if lib.isList value then
      map given value
    else
      value;
in
{
  inherit typeOf given;
}
