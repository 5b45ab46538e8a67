//! Creates, lists, selects, renames and deletes the contexts of the context file. A context is the saved
//! address of a cluster with the user's session.
//!
//! A context may also have side files next to the context file: its audit checkpoint, a copy of its CA and its
//! cached node list.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use anyhow::{Context as _, Result};
use hearth_service::pki::write_private;
use hearth_types::{ErrorKind, Name};

use super::{Context, Contexts, Settings, endpoints};
use crate::failure::fail;
use crate::output::note;

pub(super) const DEFAULT_CONTEXT_NAME: &str = "local";
const MAX_NAME_BYTES: usize = 128;

impl Contexts {
    fn get_existing(&mut self, name: &str) -> Result<&mut Settings> {
        self.contexts.get_mut(name).ok_or_else(|| {
            fail(
                ErrorKind::NotFound,
                format!("there is no context `{name}`"),
                "`hearth context list` shows the names",
            )
        })
    }

    /// Returns an existing context whose side files would have the same names as those of a context called
    /// `name`.
    fn find_conflict(&self, name: &str) -> Option<&String> {
        self.contexts
            .keys()
            .find(|other| file_stem(other).eq_ignore_ascii_case(&file_stem(name)))
    }

    /// Returns the name under which to save a sign-in to the cluster at `url`: that of an existing context
    /// for the cluster if one can be reused, or else an unused name.
    fn name_for(&self, url: &str, selected: &str) -> String {
        let names_with_url: Vec<&String> = self
            .contexts
            .iter()
            .filter(|(_, settings)| settings.aegis == url)
            .map(|(name, _)| name)
            .collect();
        // Several contexts with the same URL belong to different users, so reuse a context only if it is
        // selected or the only match.
        if names_with_url.iter().any(|name| name.as_str() == selected) {
            return selected.to_owned();
        }
        if let [only_match] = names_with_url[..] {
            return only_match.clone();
        }

        // The first context gets the default name. Later ones are named after their host.
        if self.contexts.is_empty() {
            return DEFAULT_CONTEXT_NAME.to_owned();
        }
        let host = endpoints::host(url)
            .filter(|host| host != "127.0.0.1")
            .unwrap_or_else(|| DEFAULT_CONTEXT_NAME.to_owned());
        let mut name = host.clone();
        let mut number = 1;
        while self.find_conflict(&name).is_some() {
            number += 1;
            name = format!("{host}-{number}");
        }
        name
    }
}

fn file_stem(name: &str) -> String {
    name.replace(|c: char| !c.is_alphanumeric(), "-")
}

impl Context {
    pub(super) fn side_file(&self, name: &str, kind: &str) -> PathBuf {
        self.path.with_file_name(format!("{kind}-{}", file_stem(name)))
    }

    /// Returns the paths of the side files that a context may have next to the context file.
    fn side_files(&self, name: &str) -> [PathBuf; 4] {
        let nodes = self.side_file(name, "nodes");
        let ca_bundle = nodes.with_added_extension("pem");
        [
            self.side_file(name, "audit"),
            self.side_file(name, "ca"),
            ca_bundle,
            nodes,
        ]
    }

    /// Removes a context's side files, unless one of the `remaining` contexts shares them. Two contexts do so
    /// if their names map to the same file name, such as `lab.a` and `lab-a`.
    fn remove_side_files(&self, name: &str, remaining: &Contexts) {
        if remaining.find_conflict(name).is_some() {
            return;
        }
        for path in self.side_files(name) {
            let _ = fs::remove_file(path);
        }
    }

    /// Applies `change` to the context file. The lock is held from the read to the write, so that concurrent
    /// commands do not lose each other's changes.
    fn edit<T>(&self, change: impl FnOnce(&mut Contexts) -> Result<T>) -> Result<T> {
        let _lock = self.lock()?;
        let mut file = self.read()?;
        let result = change(&mut file)?;
        self.write(&file)?;
        Ok(result)
    }

    /// Returns the name of the selected context, which need not exist.
    pub(crate) fn selected_name(&self) -> Result<String> {
        Ok(self.selected_name_in(&self.read()?))
    }

    pub(crate) fn list(&self) -> Result<Vec<(String, Settings)>> {
        Ok(self.read()?.contexts.into_iter().collect())
    }

    pub(crate) fn get(&self, name: &str) -> Result<Settings> {
        self.read()?.get_existing(name).cloned()
    }

    /// Saves the settings after a sign-in to a cluster. If the user named a context, they are saved under
    /// that name. Otherwise they never replace the context of another cluster, and their context becomes
    /// current.
    pub(crate) fn save_cluster(&self, settings: &Settings) -> Result<()> {
        let (previous, name) = self.edit(|file| {
            let previous = self.selected_name_in(file);
            let name = self
                .name
                .clone()
                .unwrap_or_else(|| file.name_for(&settings.aegis, &previous));
            let mut settings = settings.clone();
            // Signing in to the same cluster again keeps the default project.
            if let Some(saved) = file.contexts.get(&name)
                && saved.aegis == settings.aegis
                && saved.ca == settings.ca
            {
                settings.project.clone_from(&saved.project);
            }
            file.contexts.insert(name.clone(), settings);
            let has_current = file
                .current
                .as_ref()
                .is_some_and(|current| file.contexts.contains_key(current));
            if self.name.is_none() || !has_current {
                file.current = Some(name.clone());
            }
            Ok((previous, name))
        })?;
        if name != previous {
            note(format!("switched from the context `{previous}` to `{name}`"));
        }
        // A copy of the CA from an earlier sign-in may be outdated.
        let _ = fs::remove_file(self.side_file(&name, "ca"));
        *self.selected.lock().unwrap_or_else(PoisonError::into_inner) = Some(name);
        Ok(())
    }

    /// Saves a copy of the CA, so that the context stays usable if its CA file is deleted. While the original
    /// exists it takes precedence, because a CA rotation updates it.
    pub(crate) fn save_ca_copy(&self, pem: &str) -> Result<()> {
        Ok(write_private(&self.selected_side_file("ca")?, pem.as_bytes())?)
    }

    pub(crate) fn select(&self, name: &str) -> Result<()> {
        self.edit(|file| {
            file.get_existing(name)?;
            file.current = Some(name.to_owned());
            Ok(())
        })
    }

    pub(crate) fn set_project(&self, project: &Name) -> Result<()> {
        self.edit(|file| {
            let name = self.selected_name_in(file);
            file.get_existing(&name)?.project = project.to_string();
            Ok(())
        })
    }

    pub(crate) fn rename(&self, old: &str, new: &str) -> Result<()> {
        if new.is_empty()
            || new.len() > MAX_NAME_BYTES
            || new.contains(|c: char| c.is_whitespace() || c.is_control())
        {
            let hint = format!("use 1 to {MAX_NAME_BYTES} characters without spaces");
            return Err(fail(
                ErrorKind::InvalidArgument,
                format!("`{new}` is not a valid context name"),
                hint,
            ));
        }

        self.edit(|file| {
            let settings = file.get_existing(old)?.clone();
            file.contexts.remove(old);
            if let Some(other) = file.find_conflict(new) {
                return Err(fail(
                    ErrorKind::AlreadyExists,
                    format!("the context `{other}` exists"),
                    "choose another name",
                ));
            }
            // Copy the side files instead of moving them: the old name stays valid until the context file is
            // written, and another context may share them.
            for (from, to) in self.side_files(old).iter().zip(self.side_files(new)) {
                if from.exists() {
                    let contents =
                        fs::read(from).with_context(|| format!("cannot read `{}`", from.display()))?;
                    write_private(&to, &contents)?;
                } else {
                    let _ = fs::remove_file(to);
                }
            }
            file.contexts.insert(new.to_owned(), settings);
            if file.current.as_deref() == Some(old) {
                file.current = Some(new.to_owned());
            }
            Ok(())
        })?;
        self.remove_side_files(old, &self.read()?);
        Ok(())
    }

    /// Deletes a context. If it was the current one, the file's `current` key keeps its name, so that
    /// commands fail until another is selected. Without that key they would silently use the context `local`.
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        self.edit(|file| {
            file.get_existing(name)?;
            file.contexts.remove(name);
            Ok(())
        })?;
        self.remove_side_files(name, &self.read()?);
        Ok(())
    }

    /// Deletes the contexts that trust the CA file `ca`, and also the context file if no context remains.
    pub(crate) fn remove_with_ca(&self, ca: &Path) -> Result<()> {
        let _lock = self.lock()?;
        let mut file = self.read()?;
        let removed = Vec::from_iter(file.contexts.extract_if(.., |_, settings| settings.ca == ca));
        for (name, _) in removed {
            self.remove_side_files(&name, &file);
        }
        self.write(&file)?;
        if file.contexts.is_empty() {
            fs::remove_file(&self.path)?;
            fs::remove_file(self.path.with_added_extension("lock"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(url: &str) -> Settings {
        toml::from_str(&format!(
            "aegis = '{url}'\nplasmavmc = '{url}'\nca = 'ca.crt'\nproject = 'default'"
        ))
        .unwrap()
    }

    #[test]
    fn commands_never_switch_clusters_implicitly() {
        let directory = tempfile::tempdir().unwrap();
        // Each call stands for a separate run of the CLI on the same context file.
        let command = || Context {
            path: directory.path().join("config.toml"),
            ..Context::new(None)
        };

        // Four sign-ins create three contexts. `b-example` gets a number because its side files would collide
        // with those of `b.example`, and the last sign-in reuses `b.example`.
        for url in [
            "https://a",
            "https://b.example",
            "https://b-example",
            "https://b.example",
        ] {
            command().save_cluster(&cluster(url)).unwrap();
            assert_eq!(command().settings().unwrap().aegis, url);
        }
        let names = Vec::from_iter(command().list().unwrap().into_iter().map(|(name, _)| name));
        assert_eq!(names, ["b-example-2", "b.example", "local"]);

        // A running command keeps its context when another command selects a different one.
        let running = command();
        running.settings().unwrap();
        command().select("b-example-2").unwrap();
        assert_eq!(running.settings().unwrap().aegis, "https://b.example");

        // Deleting the current context does not fall back to `local`.
        command().delete("b-example-2").unwrap();
        assert!(command().settings().is_err());
    }

    #[test]
    fn a_saved_context_survives_a_power_cut() {
        // `begin` runs this test again under `strace`, and checks there that each acknowledged step is
        // durable. It returns `None` in the original process.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        scenario.ignore("*.lock");
        let context = Context {
            path: scenario.dir().join("hearth/config.toml"),
            ..Context::new(None)
        };
        context.save_cluster(&cluster("https://a")).unwrap();
        scenario.acknowledge("add a cluster");
        context.save(&cluster("https://b")).unwrap();
        scenario.acknowledge("change it");
    }
}
