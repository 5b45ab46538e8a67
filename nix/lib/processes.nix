# The processes of one machine, each with the configuration file that `hearth up --address` or `hearth join` would write for
# it there. Plain data, so that tests compare the two.
#
#   import ./processes.nix (import ../cluster.nix) "node02"
#   => { aegis = { role = "aegis"; unit = "hearth@aegis"; settings = { ... }; }; ... }
cluster: node:
let
  inherit (builtins)
    attrNames
    attrValues
    listToAttrs
    map
    ;

  data = "/var/lib/hearth";
  own = cluster.nodes.${node};
  begins = node == cluster.first;
  # A machine that begins knows no other; its own list of members is good for itself alone.
  others = removeAttrs cluster.nodes [ node ];

  loopback = port: "127.0.0.1:${toString port}";
  # The same port on this machine and on the others.
  everywhere =
    port: [ (loopback port) ] ++ map (other: "${other.address}:${toString port}") (attrValues others);

  issuer = "https://${cluster.nodes.${cluster.first}.address}:8443";
  aegis = "https://${loopback 8443}";

  # `outside`: other machines reach it, too.
  frame =
    {
      process,
      role,
      outside ? false,
      stores ? false,
    }:
    {
      service = {
        # Replicas on several machines are told apart by their names.
        name = if process == "${role}-${node}" then process else "${process}-${node}";
        data_dir = "${data}/${process}";
        log_level = "info";
        shutdown_grace_s = 10;
      }
      // (if role == "aegis" then { } else { renew_certificate_at = aegis; })
      // (if outside then { inherit (own) address; } else { });
      tls = {
        ca = "${data}/pki/ca.crt";
        cert = "${data}/pki/${process}.crt";
        key = "${data}/pki/${process}.key";
      };
    }
    // (if stores then { } else { chainfire_client.endpoints = everywhere 2379; });

  member = name: {
    name = "chainfire-${name}";
    client = "${cluster.nodes.${name}.address}:2379";
    peer = "${cluster.nodes.${name}.address}:2380";
  };

  # Where the recorder finds what a process of this machine shows.
  shown = name: port: {
    process = "${name}-${node}";
    address = loopback port;
  };

  process = name: unit: role: settings: {
    inherit name;
    value = { inherit role unit settings; };
  };
in
listToAttrs [
  (process "chainfire-${node}" "hearth@chainfire-${node}" "chainfire" (
    frame {
      process = "chainfire-${node}";
      role = "chainfire";
      outside = true;
      stores = true;
    }
    // {
      chainfire = {
        member = "chainfire-${node}";
        cluster = "hearth";
        listen_client = loopback 2379;
        listen_peer = loopback 2380;
        # Plain text from this machine: the cluster's owner reads all keys, other users none of Hearth's.
        plaintext_loopback = true;
        members = [ (member node) ] ++ (if begins then [ ] else map member (attrNames others));
      }
      // (if begins then { } else { initial_cluster_state = "existing"; });
    }
  ))

  (process "aegis" "hearth@aegis" "aegis" (
    frame {
      process = "aegis";
      role = "aegis";
      outside = true;
    }
    // {
      aegis = {
        listen = loopback 8443;
        public_url = issuer;
        inherit (cluster) domain;
        ca_key = "${data}/pki/ca.key";
        bootstrap_token_file = "${data}/pki/bootstrap.token";
        seal_key_file = "${data}/pki/seal.key";
        audit_pd = everywhere 2389;
      };
    }
  ))

  (process "flashdns" "hearth@flashdns" "flashdns" (
    frame {
      process = "flashdns";
      role = "flashdns";
      outside = true;
    }
    // {
      flashdns = {
        listen_dns = [
          (loopback 5300)
          "${own.address}:5300"
        ];
        listen_api = loopback 8081;
        inherit (cluster) domain;
        reverse_networks = [
          "10.77.0.0/16"
          "127.77.0.0/16"
        ];
        aegis_url = issuer;
        seal_key_file = "${data}/pki/dns-seal.key";
        # Guests ask their node about all names.
        ${
          if (import ./structs.nix "flashdns").table.flashdns.type.table ? forward then "forward" else null
        } =
          {
            networks = [ "127.0.0.0/8" ];
          };
      };
    }
  ))

  (process "plasmavmc" "hearth@plasmavmc" "plasmavmc" (
    frame {
      process = "plasmavmc";
      role = "plasmavmc";
      outside = true;
    }
    // {
      plasmavmc = {
        listen = loopback 8444;
        inherit (cluster) domain;
        routed_network = "10.77.0.0/16";
        user_network = "127.77.0.0/16";
        aegis_url = issuer;
      };
    }
  ))

  (process "kindling" "hearth@kindling" "kindling" (
    frame {
      process = "kindling";
      role = "kindling";
      outside = true;
    }
    // {
      kindling = {
        inherit node;
        listen = loopback 8445;
        inherit (cluster) domain;
        aegis_url = issuer;
        sign_at = aegis;
        seal_key_file = "${data}/pki/seal.key";
        dns_seal_key_file = "${data}/pki/dns-seal.key";
      };
    }
  ))

  (process "flaredb-pd" "hearth@flaredb-pd" "flaredb-pd" (
    frame {
      process = "flaredb-pd";
      role = "flaredb-pd";
      outside = true;
    }
    // {
      flaredb_pd = {
        name = "flaredb-pd-${node}";
        listen = loopback 2389;
        # A machine begins with its own store; with the third machine everything is there three times.
        replicas = 3;
        first_stores = 1;
        # TiKV's tools may use the keyspace DEFAULT without a certificate from this machine.
        plaintext_loopback = true;
      };
    }
  ))

  (process "flaredb-1" "hearth@flaredb-1" "flaredb-server" (
    frame {
      process = "flaredb-1";
      role = "flaredb-server";
      outside = true;
      stores = true;
    }
    // {
      flaredb = {
        store = "flaredb-1-${node}";
        listen = loopback 20160;
        pd = everywhere 2389;
        plaintext_loopback = true;
      };
    }
  ))

  (process "flaredb-gateway" "hearth@flaredb-gateway" "flaredb-gateway" (
    frame {
      process = "flaredb-gateway";
      role = "flaredb-gateway";
      outside = true;
    }
    // {
      flaredb_gateway = {
        listen = loopback 8448;
        pd = everywhere 2389;
        aegis_url = issuer;
        inherit (cluster) domain;
      };
    }
  ))

  (process "metrics" "hearth@metrics" "metrics" (
    frame {
      process = "metrics";
      role = "metrics";
      stores = true;
    }
    // {
      metrics = {
        listen = loopback 8447;
        pd = everywhere 2389;
        scrape = [
          (shown "chainfire" 2379)
          (shown "aegis" 8443)
          (shown "flashdns" 8081)
          (shown "plasmavmc" 8444)
          (shown "kindling" 8445)
          (shown "flaredb-pd" 2389)
          (shown "flaredb-1" 20160)
          (shown "flaredb-gateway" 8448)
        ];
      };
    }
  ))

  (process "guard-${node}" "hearth-guard@${node}" "guard" (
    frame {
      process = "guard-${node}";
      role = "guard";
    }
    // {
      guard = {
        inherit node;
        agent_data_dir = "${data}/agent-${node}";
      };
    }
  ))

  (process "agent-${node}" "hearth-agent@${node}" "agent" (
    frame {
      process = "agent-${node}";
      role = "agent";
    }
    // {
      agent = {
        inherit node;
        hubs = everywhere 8444;
        network = "auto";
        accelerator = "auto";
        resolver = loopback 5300;
        vcpus = 0;
        memory_mib = 0;
        probe_image = "${data}/probe.qcow2";
        verdict_dir = "${data}/accelerator";
        guard_dir = "${data}/guard-${node}";
        shared_dir = "${data}/shared";
        # Guests of all machines reach each other over this link.
        lan = {
          inherit (own) address;
          guests = "10.77.0.0";
          guests_prefix = 16;
        };
      };
    }
  ))
]
