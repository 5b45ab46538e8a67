//! The CI steps and tests that a set of changed files can affect.

use std::collections::BTreeSet;

/// The tests of one source file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TestModule {
    pub(crate) package: String,
    /// The module path as it appears in test names, such as `functional::backups`.
    pub(crate) module: String,
}

#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) steps: BTreeSet<&'static str>,
    /// Crates whose tests all run.
    pub(crate) packages: BTreeSet<String>,
    pub(crate) modules: BTreeSet<TestModule>,
    /// Additional crates whose tests are compiled but not run.
    pub(super) compile_only: BTreeSet<String>,
}

impl Selection {
    /// Returns the nextest filter expression that matches the selected tests.
    pub(crate) fn filter(&self) -> String {
        let packages = self.packages.iter().map(|name| format!("package(={name})"));
        let modules = self.modules.iter().map(|test| {
            let TestModule { package, module } = test;
            format!("(package(={package}) & test(/^{module}::[^:]+$/))")
        });
        packages.chain(modules).collect::<Vec<_>>().join(" | ")
    }

    /// Returns the crates whose binaries and tests must be built.
    pub(crate) fn built_packages(&self) -> BTreeSet<&str> {
        let module_packages = self.modules.iter().map(|test| &test.package);
        let names = self
            .packages
            .iter()
            .chain(&self.compile_only)
            .chain(module_packages);
        names.map(String::as_str).collect()
    }
}

impl std::fmt::Display for Selection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let packages: Vec<&str> = self.packages.iter().map(String::as_str).collect();
        let modules: Vec<&str> = self.modules.iter().map(|test| test.module.as_str()).collect();
        writeln!(f, "selected crates: {}", packages.join(" "))?;
        write!(f, "selected scenarios: {}", modules.join(" "))
    }
}
