# The database: a store, the placement driver that its clients begin with, and the gateway for those with tokens.
{
  imports = [
    (import ../lib/service.nix {
      path = [ "flaredb" ];
      process = _: "flaredb-1";
      role = "flaredb-server";
      description = "a store of FlareDB, the database,";
    })
    (import ../lib/service.nix {
      path = [
        "flaredb"
        "pd"
      ];
      process = _: "flaredb-pd";
      role = "flaredb-pd";
      description = "FlareDB's placement driver";
    })
    (import ../lib/service.nix {
      path = [
        "flaredb"
        "gateway"
      ];
      process = _: "flaredb-gateway";
      role = "flaredb-gateway";
      description = "FlareDB's gateway";
    })
  ];
}
