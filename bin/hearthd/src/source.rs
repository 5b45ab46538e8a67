//! Locates and loads a process's configuration, from a standalone file or from the node spec.
//!
//! The node spec, `DATA/conf/node.toml`, describes a machine. The configuration of each of the machine's
//! processes is derived from the spec, and can be edited in `DATA/conf/NAME.toml`.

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

/// Loads a node's layout from its spec file. `data_dir` defaults to the directory whose `conf/` holds the
/// spec.
pub(crate) fn load_node(spec: &Path, data_dir: Option<&Path>) -> Result<Layout> {
    let data = match data_dir {
        Some(data_dir) => data_dir.to_owned(),
        None => data_dir_of(spec).with_context(|| {
            format!(
                "`{}` is not in a data directory; the node spec belongs at DATA/conf/node.toml",
                spec.display()
            )
        })?,
    };
    match SpecFile::read(spec)? {
        Some(file) => Ok(Layout::from_spec_file(&data, &file)?),
        // A data directory of release 0.1.0 has no spec file, so the spec is inferred from its other files.
        None if spec.ends_with("node.toml") && Layout::exists(&data) => Ok(Layout::load(&data)?),
        None => bail!(
            "the node spec `{}` does not exist; `hearth cluster init` creates one",
            spec.display()
        ),
    }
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
        if is_toml
            && let Some(data) = data_dir_of(file)
            && Layout::exists(&data)
        {
            let layout = Layout::load(&data)?;
            let name = file.file_stem().unwrap_or_default().to_string_lossy();
            if let Some(process) = layout.process(&name)
                && process.role.name == role.name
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
        if processes.is_empty() {
            bail!(
                "this node does not run `{}`; see `roles` in `{}`",
                role.name,
                spec.display()
            );
        }
        let process = match name {
            Some(name) => processes.iter().find(|process| process.name == name),
            None if processes.len() == 1 => processes.first(),
            None => None,
        };
        let process =
            process.with_context(|| format!("select one of {} with --process", names.join(", ")))?;
        Ok(Self::node(layout, process.clone(), FileEdits::Apply))
    }

    pub(crate) fn load<C: DeserializeOwned>(&self) -> Result<C> {
        match self {
            Self::File(path) => Ok(config::load(path)?),
            Self::Node(node) => load_node_config(node),
        }
    }
}

/// Derives a process's configuration. If it is invalid, the error names the cause: the spec or the edited
/// file.
fn load_node_config<C: DeserializeOwned>(node: &NodeProcess) -> Result<C> {
    let NodeProcess {
        layout,
        process,
        edits,
    } = node;
    let from_spec = layout.config_from_spec(process);
    let table = match edits {
        FileEdits::Apply => layout.config(process)?,
        FileEdits::Ignore => from_spec.clone(),
    };
    let table_error = match table.try_into::<C>() {
        Ok(config) => return Ok(config),
        Err(error) => error,
    };

    // Blame the spec if it is invalid even without the edits.
    let one_line = |error: toml::de::Error| error.to_string().trim_end().replace('\n', " ");
    if let Err(spec_error) = from_spec.try_into::<C>() {
        bail!(
            "the node spec's overrides for `{}` are not valid: {}",
            process.name,
            one_line(spec_error)
        );
    }

    // Otherwise blame the file. Prefer the error from parsing the file on its own, which has a line number.
    let file = layout.conf(&process.name);
    match config::load::<C>(&file) {
        Err(file_error) => Err(file_error.into()),
        Ok(_) => Err(anyhow!(
            "the configuration file `{}` is not valid: {}",
            file.display(),
            one_line(table_error)
        )),
    }
}
