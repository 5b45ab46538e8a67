# The installer, as machines boot it from the network. The firmware loads all of it into memory, so it holds only what installs.
{
  lib,
  modulesPath,
  pkgs,
  ...
}:
{
  imports = [
    (modulesPath + "/installer/netboot/netboot-minimal.nix")
    ./installer.nix
  ];

  # iPXE replaces the variable with the URL that DHCP gave it, and the binary cache is beside that script.
  boot.kernelParams = [ "hearth.script=\${filename}" ];

  hardware.enableRedistributableFirmware = lib.mkForce false;
  hardware.firmware = [ (pkgs.callPackage ./firmware.nix { }) ];
  boot.supportedFilesystems = lib.genAttrs [ "cifs" "zfs" ] (_: lib.mkForce false);
  documentation.enable = lib.mkForce false;
  fonts.fontconfig.enable = false;
  # dhcpcd is enough for a card that has just booted from the network.
  networking.networkmanager.enable = lib.mkForce false;

  # Each of these would add the sources of nixpkgs.
  system.installer.channel.enable = false;
  nixpkgs.flake.setFlakeRegistry = false;
  nixpkgs.flake.setNixPath = false;
}
