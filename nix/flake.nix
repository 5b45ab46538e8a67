{
  description = "Hearth on NixOS: the machines of cluster.nix, from bare metal to a running cluster";

  inputs = {
    nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";
    disko = {
      url = "github:nix-community/disko";
      inputs.nixpkgs.follows = "nixpkgs";
    };
  };

  outputs =
    {
      self,
      nixpkgs,
      disko,
    }:
    let
      system = "x86_64-linux";
      pkgs = nixpkgs.legacyPackages.${system};
      commit = self.rev or self.dirtyRev or null;
      hearth = pkgs.callPackage ./package.nix { inherit commit; };
      mkCluster = import ./lib/cluster.nix { inherit nixpkgs disko commit; };
      cluster = mkCluster {
        inventory = import ./cluster.nix;
        nodes = ./nodes;
      };
    in
    {
      lib = { inherit mkCluster; };

      nixosModules.default = {
        imports = [ ./modules ];
        services.hearth = { inherit commit; };
      };

      inherit (cluster) nixosConfigurations;

      packages.${system} = cluster.packages.${system} // {
        default = hearth;
        inherit hearth;
      };

      checks.${system}.cluster = pkgs.testers.runNixOSTest (import ./tests/cluster.nix);

      formatter.${system} = pkgs.nixfmt;
    };
}
