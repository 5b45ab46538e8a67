# All of Hearth's modules.
{
  imports = [
    ./dhcp.nix
    ./first-boot.nix
    ./hearth.nix
    ./spec.nix
    ./update-gate.nix
  ];
}
