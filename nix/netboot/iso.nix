# The installer on a CD or a USB stick, for a machine that has no server to boot from.
{
  config,
  lib,
  modulesPath,
  ...
}:
{
  imports = [
    (modulesPath + "/installer/cd-dvd/installation-cd-minimal.nix")
    ./installer.nix
  ];

  image.baseName = lib.mkForce "hearth";

  isoImage.contents = lib.singleton {
    source = config.system.build.hearthCache;
    target = "/cache";
  };
  boot.kernelParams = [ "hearth.cache=file:///iso/cache" ];
}
