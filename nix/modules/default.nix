# All of Hearth's modules.
{
  imports = [
    ./first-boot.nix
    ./hearth.nix
    ./spec.nix
    ./update-gate.nix
  ];
}
