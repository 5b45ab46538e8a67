# The programs `hearth` and `hearthd`, with the units of the Debian package.
{
  lib,
  rustPlatform,
  coreutils,
  installShellFiles,
  util-linux,
  # The commit that the programs report in their version.
  commit ? null,
}:
rustPlatform.buildRustPackage {
  pname = "hearth";
  version = lib.fileContents ../bin/VERSION;

  src = lib.fileset.toSource {
    root = ../.;
    fileset = lib.fileset.unions [
      ../.cargo
      ../Cargo.lock
      ../Cargo.toml
      ../bin
      ../console/dist
      ../crates
      ../docs
      ../images
      ../openapi
      ../packaging
      ../proto
      ../scripts
      ../tests
      ../xtask
    ];
  };
  cargoLock.lockFile = ../Cargo.lock;

  env = lib.optionalAttrs (commit != null) { HEARTH_COMMIT = commit; };

  buildType = "dist";
  cargoBuildFlags = [
    "--package=hearth"
    "--package=hearthd"
  ];
  # `./test` needs namespaces, other name servers and more; it runs before anything is merged.
  doCheck = false;

  nativeBuildInputs = [ installShellFiles ];
  postInstall = ''
    install -d $out/lib/systemd
    cp -r --no-preserve=mode packaging/systemd $out/lib/systemd/system
    install -D -m 755 -t $out/lib/hearth packaging/first-boot packaging/start-units packaging/rescue-backups
    sed -i \
      -e "s|/usr/bin/flock|${util-linux}/bin/flock|" \
      -e "s|/bin/true|${coreutils}/bin/true|" \
      -e "s|/usr/lib/hearth/|$out/lib/hearth/|" \
      -e "s|/usr/bin/hearth|$out/bin/hearth|" \
      $out/lib/systemd/system/*.service $out/lib/systemd/system/*.d/*
    installShellCompletion --cmd hearth --bash <($out/bin/hearth completion bash)
  '';

  meta = {
    description = "Private cloud with virtual machines, DNS, IAM and databases";
    license = lib.licenses.asl20;
    mainProgram = "hearth";
    platforms = [ "x86_64-linux" ];
  };
}
