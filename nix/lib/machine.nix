# What all machines of the cluster have in common. Particulars are in its `modules`, or in nodes/NODE/configuration.nix.
node:
{ config, lib, ... }:
let
  inherit (config.services.hearth) cluster;
  own = cluster.nodes.${node};
in
{
  imports = [
    ../modules
    ../modules/disks.nix
    ../modules/hardware.nix
  ];

  services.hearth = {
    enable = true;
    inherit node;
  };

  networking = {
    hostName = node;
    useDHCP = false;
    useNetworkd = true;
  };
  systemd.network = import ./network.nix lib cluster.network own;

  services.openssh = {
    enable = true;
    settings = {
      PasswordAuthentication = false;
      KbdInteractiveAuthentication = false;
      PermitRootLogin = "prohibit-password";
    };
  };
  users.users.root.openssh.authorizedKeys.keys = cluster.sshKeys;

  boot = {
    kernelParams = [
      "console=tty0"
      "console=${own.console or cluster.console or "ttyS0,115200"}"
    ];
    loader = {
      systemd-boot.enable = true;
      # The boot partition has 1 GiB, and a kernel with its initrd takes up to 100 MiB.
      systemd-boot.configurationLimit = lib.mkDefault 8;
      efi.canTouchEfiVariables = true;
      timeout = 3;
    };
  };

  nix.gc = {
    automatic = lib.mkDefault true;
    dates = lib.mkDefault "weekly";
    options = lib.mkDefault "--delete-older-than 30d";
  };

  # Certificates need clocks that agree.
  services.timesyncd.enable = lib.mkDefault true;
  networking.timeServers = lib.mkIf (cluster.network ? timeServers) cluster.network.timeServers;

  system.stateVersion = "26.05";
}
