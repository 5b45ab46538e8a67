//! Maps request paths to services, based on the services' OpenAPI documents.

use std::cmp::Reverse;

use serde_json::Value;

/// `/services/NAME/PATH` is routed to `PATH` on the service `NAME`, even if another service normally owns
/// `PATH`.
pub(crate) const SERVICE_PREFIX: &str = "/services/";

/// The index of the backend that receives the paths which match no template.
pub(crate) const DEFAULT_BACKEND: usize = 0;

/// The path templates of all services.
#[derive(Debug, Default)]
pub(crate) struct Routes(Vec<Route>);

#[derive(Debug)]
struct Route {
    /// The template's segments; `None` stands for a parameter.
    segments: Vec<Option<String>>,
    backend: usize,
}

/// How well a route matches a path. The fields are compared in this order, and the greatest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    shared_segments: usize,
    exact: bool,
    shared_literals: usize,
}

impl Route {
    fn rank(&self, path: &[&str]) -> Rank {
        let mut shared_segments = 0;
        let mut shared_literals = 0;
        for (expected, actual) in self.segments.iter().zip(path) {
            if let Some(literal) = expected {
                if literal != actual {
                    break;
                }
                shared_literals += 1;
            }
            shared_segments += 1;
        }
        Rank {
            shared_segments,
            exact: shared_segments == path.len() && shared_segments == self.segments.len(),
            shared_literals,
        }
    }
}

/// The result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Match {
    pub(crate) backend: usize,
    /// Whether the whole path matches a template, as opposed to only a prefix.
    pub(crate) exact: bool,
}

/// Splits a template into segments, dropping the names of its parameters. Templates with the same shape match
/// the same paths.
pub(crate) fn shape(template: &str) -> Vec<Option<String>> {
    let segments = template.split('/').skip(1);
    segments
        .map(|segment| {
            let is_parameter = segment.contains('{');
            if is_parameter {
                None
            } else {
                Some(segment.to_owned())
            }
        })
        .collect()
}

impl Routes {
    /// Adds the paths of one service.
    pub(crate) fn add(&mut self, backend: usize, document: &Value) {
        let paths = document["paths"].as_object().into_iter().flatten();
        self.0.extend(paths.map(|(template, _)| Route {
            segments: shape(template),
            backend,
        }));
    }

    /// Finds the service whose template shares the most leading segments with `path`, so that a mistyped path
    /// gets that service's error. A literal segment beats a parameter, and a tie goes to the earlier service.
    pub(crate) fn find(&self, path: &str) -> Match {
        let segments: Vec<&str> = path.split('/').skip(1).collect();
        let ranked = self
            .0
            .iter()
            .map(|route| (route.rank(&segments), Reverse(route.backend)));
        match ranked.max() {
            Some((rank, Reverse(backend))) if rank.shared_segments > 0 => Match {
                backend,
                exact: rank.exact,
            },
            _ => Match {
                backend: DEFAULT_BACKEND,
                exact: false,
            },
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the OpenAPI documents in the repository, in backend order.
    pub(crate) fn documents() -> Vec<(&'static str, Value)> {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../openapi");
        let names = ["aegis", "plasmavmc", "flashdns", "flaredb", "kindling", "monitor"];
        assert_eq!(std::fs::read_dir(directory).unwrap().count(), names.len());
        let read = |name| std::fs::read(format!("{directory}/{name}.json")).unwrap();
        names
            .map(|name| (name, serde_json::from_slice(&read(name)).unwrap()))
            .into()
    }

    fn routes() -> Routes {
        let mut routes = Routes::default();
        for (index, (_, document)) in documents().iter().enumerate() {
            routes.add(index, document);
        }
        routes
    }

    #[test]
    fn no_two_services_claim_one_route() {
        let routes = routes();
        let mut shadowed = vec![];
        for (backend, (name, document)) in documents().iter().enumerate() {
            for template in document["paths"].as_object().unwrap().keys() {
                assert!(!template.starts_with(SERVICE_PREFIX), "{template}");
                let is_proxy_path = crate::merge::PROXY_PATHS.contains(&template.as_str());
                if !is_proxy_path && routes.find(template) != (Match { backend, exact: true }) {
                    shadowed.push(format!("{name} {template}"));
                }
            }
        }
        // TSIG keys and API keys have had the same path since the first release. Do not add to this list.
        assert_eq!(shadowed, ["flashdns /v1/keys", "flashdns /v1/keys/{name}"]);
    }

    #[test]
    fn undocumented_paths_go_to_the_nearest_service() {
        let routes = routes();
        let documents = documents();
        for (path, expected) in [
            ("/", "aegis"),
            ("/pages.css", "aegis"),
            ("/v1/nothing", "aegis"),
            ("/v1/projects/vms", "aegis"),
            ("/v1/projects/p/vms/web/fly", "plasmavmc"),
            ("/api/v1/servers/localhost/zones", "flashdns"),
            ("/v1/databases/d/keys/a/b", "flaredb"),
        ] {
            assert_eq!(documents[routes.find(path).backend].0, expected, "{path}");
        }
    }
}
