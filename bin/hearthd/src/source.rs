//! Locates and loads a process's configuration, from a standalone file or from the node spec.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use hearth_node::{Layout, Process, Role, SpecFile};
use hearth_service::config;
use serde::de::DeserializeOwned;

pub(crate) enum Source {
    /// A standalone configuration file that is not part of a node.
    File(PathBuf),
    /// A configuration that is derived from the node spec.
    Node(Box<NodeProcess>),
}

pub(crate) struct NodeProcess {
    pub(crate) layout: Layout,
    pub(crate) process: Process,
    edits: FileEdits,
}

/// Whether manual edits in `conf/NAME.toml` override what is derived from the node spec.
#[derive(Clone, Copy)]
pub(crate) enum FileEdits {
    Apply,
    Ignore,
}

impl NodeProcess {
    /// Records the configuration that the process runs with, so that `hearth config` can determine which
    /// processes need a restart.
    pub(crate) fn record_config(&self) -> Result<()> {
        let text = self.layout.config(&self.process)?.to_string();
        Ok(std::fs::write(
            self.layout.running_config(&self.process.name),
            text,
        )?)
    }
}

/// Returns the data directory whose `conf/` contains `file`.
fn data_dir_of(file: &Path) -> Option<PathBuf> {
    let file = std::path::absolute(file).ok()?;
    let conf = file.parent().filter(|parent| parent.ends_with("conf"))?;
    Some(conf.parent()?.to_owned())
}

/// Loads a node's layout from its spec file. A data directory of release 0.1.0 has no spec file, so its spec
/// is inferred.
pub(crate) fn load_node(spec: &Path, data: Option<&Path>) -> Result<Layout> {
    let data = data
        .map(Path::to_owned)
        .or_else(|| data_dir_of(spec))
        .with_context(|| {
            format!(
                "`{}` is not in a data directory; the node spec belongs at DATA/conf/node.toml",
                spec.display()
            )
        })?;
    let layout = match SpecFile::read(spec)? {
        Some(file) => Layout::new(&data, file.spec()?)?,
        None if spec.ends_with("node.toml") && Layout::exists(&data) => Layout::load(&data)?,
        None => bail!(
            "the node spec `{}` does not exist; `hearth cluster init` creates one",
            spec.display()
        ),
    };
    layout.check_unchanged()?;
    Ok(layout)
}

impl Source {
    pub(crate) fn node(layout: Layout, process: Process, edits: FileEdits) -> Self {
        Self::Node(Box::new(NodeProcess {
            layout,
            process,
            edits,
        }))
    }

    /// Resolves `--config`. A file in a node's `conf/` is treated as that node's process, because the
    /// supervisor of release 0.1.0 starts newer builds this way.
    pub(crate) fn from_config_file(role: &Role, file: &Path) -> Result<Self> {
        let is_toml = file.extension().is_some_and(|extension| extension == "toml");
        if let Some(data) = data_dir_of(file).filter(|data| is_toml && Layout::exists(data)) {
            let layout = Layout::load(&data)?;
            let name = file.file_stem().unwrap_or_default().to_string_lossy();
            if let Some(process) = layout
                .process(&name)
                .filter(|process| process.role.name == role.name)
            {
                return Ok(Self::node(layout, process, FileEdits::Apply));
            }
        }
        Ok(Self::File(file.to_owned()))
    }

    /// Resolves `--node` and `--process`.
    pub(crate) fn from_node_spec(role: &Role, spec: &Path, name: Option<&str>) -> Result<Self> {
        let layout = load_node(spec, None)?;
        let processes = layout.processes_of(role.name);
        let names: Vec<_> = processes.iter().map(|process| process.name.as_str()).collect();
        let process = match (name, processes.as_slice()) {
            (_, []) => bail!(
                "this node does not run `{}`; see `roles` in `{}`",
                role.name,
                spec.display()
            ),
            (None, [only]) => Some(only),
            _ => processes
                .iter()
                .find(|process| Some(process.name.as_str()) == name),
        };
        let process =
            process.with_context(|| format!("select one of {} with --process", names.join(", ")))?;
        Ok(Self::node(layout, process.clone(), FileEdits::Apply))
    }

    pub(crate) fn load<C: DeserializeOwned>(&self) -> Result<C> {
        let NodeProcess {
            layout,
            process,
            edits,
        } = match self {
            Self::File(path) => return Ok(config::load(path)?),
            Self::Node(node) => &**node,
        };
        let from_spec = layout.config_from_spec(process);
        let table = match edits {
            FileEdits::Apply => layout.config(process)?,
            FileEdits::Ignore => from_spec.clone(),
        };
        let one_line = |error: toml::de::Error| error.to_string().trim_end().replace('\n', " ");
        // Blame the spec if it is invalid by itself, and otherwise the edits in the file.
        table.try_into().map_err(|error| {
            let file = layout.conf(&process.name);
            if let Err(error) = from_spec.try_into::<C>() {
                return anyhow!(
                    "the node spec's overrides for `{}` are not valid: {}",
                    process.name,
                    one_line(error)
                );
            }
            // Parse the file on its own, to get an error with a line number.
            match config::load::<C>(&file) {
                Err(error) => error.into(),
                Ok(_) => anyhow!(
                    "the configuration file `{}` is not valid: {}",
                    file.display(),
                    one_line(error)
                ),
            }
        })
    }
}
