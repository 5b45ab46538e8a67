# The installer, as machines boot it from the network.
{ modulesPath, ... }:
{
  imports = [
    (modulesPath + "/installer/netboot/netboot-minimal.nix")
    ./installer.nix
  ];
}
