# Three machines in QEMU become one cluster by their first start, as real ones do: the first begins it, the others wait for
# their tokens. `nix build .#checks.x86_64-linux.cluster`.
let
  inventory = import ../cluster.nix;
  # The test driver numbers the machines in alphabetical order.
  names = builtins.attrNames inventory.nodes;
  cluster = inventory // {
    nodes = builtins.listToAttrs (
      builtins.genList (index: rec {
        name = builtins.elemAt names index;
        value = inventory.nodes.${name} // {
          address = "192.168.1.${toString (index + 1)}";
        };
      }) (builtins.length names)
    );
  };
  machine = node: {
    imports = [ ../modules ];
    services.hearth = {
      enable = true;
      inherit cluster node;
    };
    virtualisation = {
      memorySize = 2048;
      diskSize = 8192;
    };
  };
in
{
  name = "hearth-cluster";

  nodes = builtins.mapAttrs (node: _: machine node) cluster.nodes;

  testScript = ''
    start_all()
    ready = "test -e /var/lib/hearth/first-boot-done && hearth status --local"
    node01.wait_until_succeeds(ready, timeout=900)

    # The administrator carries a token to each machine that joins.
    for machine, name in [(node02, "node02"), (node03, "node03")]:
        token = node01.wait_until_succeeds(f"hearth node token create --name {name}").strip()
        machine.succeed(f"umask 077; echo {token} > /etc/hearth/token")
        machine.wait_until_succeeds(ready, timeout=900)
        machine.fail("test -e /etc/hearth/token")

    with subtest("one store of three members"):
        for machine in [node01, node02, node03]:
            machine.wait_until_succeeds("hearth chainfire status")

    with subtest("a machine that was switched off comes back by itself"):
        node02.shutdown()
        node01.succeed("hearth status --local")
        node02.start()
        node02.wait_until_succeeds(ready, timeout=900)
  '';
}
