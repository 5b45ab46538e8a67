# The machines of this cluster, and the one place where they are written down. Disks, addresses, node specs, keys
# and what starts from the network all derive from it. It is plain data: any program can read it with
# `nix-instantiate --eval --strict --json cluster.nix`. lib/inventory.nix lists the keys and their types.
#
# As it stands it describes the three QEMU machines of scripts/launch-node0{1,2,3}.sh.
{
  # All names end in it.
  domain = "hearth.internal";

  # The machine that begins the cluster, unless it is given a token. Its address is the issuer of user tokens.
  first = "node01";

  # Settings for the node spec of every machine, such as `public.name = "cloud.example.com";`.
  spec = { };

  # Public keys of those who may log in to the machines as root. There is no other way in over the network.
  sshKeys = [ ];

  # The link that the machines share.
  network = {
    prefixLength = 24;
    gateway = "10.90.0.1";
    nameservers = [ "10.90.0.1" ];
  };

  nodes = {
    node01 = {
      mac = "52:54:00:90:00:01";
      address = "10.90.0.11";
      # Serial number of the disk that is installed on (`lsblk --nodeps --output NAME,SERIAL`). No other is ever touched.
      diskSerial = "hearth-node01";
      # `control-plane`, `compute`, both, or `witness`. The first machine needs `control-plane`.
      roles = [
        "control-plane"
        "compute"
      ];
    };

    node02 = {
      mac = "52:54:00:90:00:02";
      address = "10.90.0.12";
      diskSerial = "hearth-node02";
      roles = [
        "control-plane"
        "compute"
      ];
    };

    node03 = {
      mac = "52:54:00:90:00:03";
      address = "10.90.0.13";
      diskSerial = "hearth-node03";
      roles = [
        "control-plane"
        "compute"
      ];
    };
  };
}
