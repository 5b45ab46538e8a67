# The installer on a CD or a USB stick, for a machine that has no server to boot from.
{ lib, modulesPath, ... }:
{
  imports = [
    (modulesPath + "/installer/cd-dvd/installation-cd-minimal.nix")
    ./installer.nix
  ];

  image.baseName = lib.mkForce "hearth";
}
