//! `RequestInfo`: the attributes of a request that authorization, audit and routing use, parsed from its method and
//! path. The counterpart of kube-apiserver's `RequestInfoFactory`.

use http::Method;
use kontiki_api::selector::{FieldSelector, LabelSelector};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
    /// For paths that are not resources, the HTTP method is the verb.
    Other,
}

impl Verb {
    pub fn name(self) -> &'static str {
        match self {
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Watch => "watch",
            Verb::Create => "create",
            Verb::Update => "update",
            Verb::Patch => "patch",
            Verb::Delete => "delete",
            Verb::DeleteCollection => "deletecollection",
            Verb::Other => "",
        }
    }
}

/// The target of a request. Paths that are not resources only have `path` and `verb_name`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestInfo {
    /// The percent-decoded path.
    pub path: String,
    pub verb: Verb,
    /// The verb for authorization. For paths that are not resources, the HTTP method in lower case.
    pub verb_name: String,
    pub is_resource: bool,
    pub group: String,
    pub version: String,
    /// Empty for cluster-scoped requests. For the resource `namespaces`, the namespace itself.
    pub namespace: String,
    /// The plural name.
    pub resource: String,
    pub subresource: String,
    pub name: String,
    /// The path after the subresource, for proxies. Without a leading slash.
    pub rest: String,
    /// The path has the form `namespaces/NAME/RESOURCE`.
    pub within: bool,
    /// The path has the form `namespaces//RESOURCE`, which means all namespaces.
    pub everywhere: bool,
    /// The path has the deprecated form `watch/RESOURCE`.
    pub watch_path: bool,
    pub selectors: Selectors,
}

/// The selectors of a list, watch or deletecollection request, as authorizers see them. An invalid or very long
/// selector counts as none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selectors {
    pub fields: FieldSelector,
    pub labels: LabelSelector,
}

impl Selectors {
    pub const NONE: &'static Selectors =
        &Selectors { fields: FieldSelector(Vec::new()), labels: LabelSelector(Vec::new()) };
}

/// The maximum length of a selector for authorizers, in bytes. Parsed, it takes fifty times as much memory, and the
/// user is not authenticated yet.
const MAX_SELECTOR_BYTES: usize = 4 << 10;

/// The maximum number of segments with a meaning of their own, and one for the rest of the path:
/// `/apis/GROUP/VERSION/watch/namespaces/NAMESPACE/RESOURCE/NAME/SUBRESOURCE/REST`
const MAX_SEGMENTS: usize = 10;

/// The subresources of namespaces. Any other segment after the name of a namespace is a resource in it.
const NAMESPACE_SUBRESOURCES: &[&str] = &["status", "finalize"];

impl RequestInfo {
    /// Parses a request. Never fails: a path that names no resource is a non-resource request.
    pub fn read(method: &Method, path: &str, query: &super::Query) -> RequestInfo {
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        let method_name = || method.as_str().to_ascii_lowercase();
        let mut info = RequestInfo {
            verb: Verb::Other,
            verb_name: String::new(),
            is_resource: false,
            group: String::new(),
            version: String::new(),
            namespace: String::new(),
            resource: String::new(),
            subresource: String::new(),
            name: String::new(),
            rest: String::new(),
            within: false,
            everywhere: false,
            watch_path: false,
            selectors: Selectors::default(),
            path: String::from(&*decoded),
        };

        // Decoding comes first, so an escaped slash separates segments, too. Only slashes at the end are ignored.
        let mut parts: Vec<&str> = Vec::with_capacity(MAX_SEGMENTS);
        parts.extend(decoded.trim_end_matches('/').splitn(MAX_SEGMENTS + 1, '/').skip(1));
        let segments = match parts.as_slice() {
            ["api", version, rest @ ..] if !rest.is_empty() => {
                info.version = (*version).to_owned();
                rest
            }
            ["apis", group, version, rest @ ..] if !rest.is_empty() => {
                info.group = (*group).to_owned();
                info.version = (*version).to_owned();
                rest
            }
            _ => return RequestInfo { verb_name: method_name(), ..info },
        };
        info.is_resource = true;
        info.read_resource_path(segments);

        info.verb = info.resource_verb(method, query);
        info.verb_name = if info.verb == Verb::Other { method_name() } else { info.verb.name().to_owned() };
        // Deprecated watch paths ignore selectors.
        if matches!(info.verb, Verb::List | Verb::Watch | Verb::DeleteCollection) && !info.watch_path {
            let text = |name: &str| query.get(name).filter(|text| text.len() <= MAX_SELECTOR_BYTES).unwrap_or_default();
            info.selectors = Selectors {
                fields: FieldSelector::parse(text("fieldSelector")).unwrap_or_default(),
                labels: LabelSelector::parse(text("labelSelector")).unwrap_or_default(),
            };
        }
        info
    }

    /// Reads the segments after the API version: `[watch/][namespaces/NAMESPACE/]RESOURCE[/NAME[/SUBRESOURCE[/REST]]]`.
    fn read_resource_path(&mut self, mut segments: &[&str]) {
        if let ["watch", rest @ ..] = segments
            && !rest.is_empty()
        {
            self.watch_path = true;
            segments = rest;
        }

        if let ["namespaces", namespace, rest @ ..] = segments {
            self.namespace = (*namespace).to_owned();
            let is_namespaced_resource = rest.first().is_some_and(|next| !NAMESPACE_SUBRESOURCES.contains(next));
            if is_namespaced_resource {
                self.within = !namespace.is_empty();
                self.everywhere = namespace.is_empty();
                segments = rest;
            }
        }

        let segment = |index: usize| segments.get(index).copied().unwrap_or_default().to_owned();
        self.resource = segment(0);
        self.name = segment(1);
        self.subresource = segment(2);
        self.rest = segments.get(3..).unwrap_or_default().join("/");
    }

    /// The verb of a resource request whose path has been read.
    fn resource_verb(&self, method: &Method, query: &super::Query) -> Verb {
        let is_collection = self.name.is_empty();
        match *method {
            Method::GET | Method::HEAD if self.watch_path => Verb::Watch,
            // The parameter `watch` is only valid for collections.
            Method::GET | Method::HEAD if is_collection && query.flag("watch") => Verb::Watch,
            Method::GET | Method::HEAD if is_collection => Verb::List,
            Method::GET | Method::HEAD => Verb::Get,
            Method::POST => Verb::Create,
            Method::PUT => Verb::Update,
            Method::PATCH => Verb::Patch,
            Method::DELETE if is_collection => Verb::DeleteCollection,
            Method::DELETE => Verb::Delete,
            _ => Verb::Other,
        }
    }
    /// The name that the field selector requires, if any. Users who may get an object may also list and watch it alone.
    pub fn selected_name(&self) -> Option<&str> {
        let name = self.selectors.fields.exact("metadata.name").filter(|_| self.verb != Verb::DeleteCollection)?;
        let is_name = !name.is_empty() && !name.contains(['/', '%']) && !matches!(name, "." | "..");
        is_name.then_some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Query;

    fn read(method: Method, uri: &str) -> RequestInfo {
        let (path, query) = uri.split_once('?').map_or((uri, None), |(path, query)| (path, Some(query)));
        RequestInfo::read(&method, path, &Query::read(query))
    }

    #[test]
    fn paths_are_parsed_into_their_segments() {
        for (method, uri, verb, group, namespace, resource, subresource, name) in [
            (Method::GET, "/api/v1/namespaces", Verb::List, "", "", "namespaces", "", ""),
            (Method::GET, "/api/v1/namespaces/a", Verb::Get, "", "a", "namespaces", "", "a"),
            (Method::PUT, "/api/v1/namespaces/a/finalize", Verb::Update, "", "a", "namespaces", "finalize", "a"),
            (Method::GET, "/api/v1/namespaces/a/pods", Verb::List, "", "a", "pods", "", ""),
            (Method::GET, "/api/v1/namespaces/a/pods?watch=1", Verb::Watch, "", "a", "pods", "", ""),
            (Method::GET, "/api/v1/namespaces/a/pods/p?watch=1", Verb::Get, "", "a", "pods", "", "p"),
            (Method::GET, "/api/v1/watch/namespaces/a/pods/p", Verb::Watch, "", "a", "pods", "", "p"),
            (Method::GET, "/apis/apps/v1/deployments", Verb::List, "apps", "", "deployments", "", ""),
            (
                Method::PATCH,
                "/apis/apps/v1/namespaces/a/deployments/d/scale",
                Verb::Patch,
                "apps",
                "a",
                "deployments",
                "scale",
                "d",
            ),
            (Method::GET, "/api/v1/namespaces//pods", Verb::List, "", "", "pods", "", ""),
            (Method::GET, "/api/v1/nodes//", Verb::List, "", "", "nodes", "", ""),
            (Method::GET, "/api/v1//nodes", Verb::Get, "", "", "", "", "nodes"),
            (Method::DELETE, "/api/v1/namespaces/a/pods", Verb::DeleteCollection, "", "a", "pods", "", ""),
            (Method::POST, "/api/v1/nodes", Verb::Create, "", "", "nodes", "", ""),
            (Method::GET, "/api/v1/namespaces/a/pods/p%2Flog", Verb::Get, "", "a", "pods", "log", "p"),
            (Method::GET, "/api/v1/namespaces/a/pods/p%252Flog", Verb::Get, "", "a", "pods", "", "p%2Flog"),
        ] {
            let info = read(method, uri);
            let found = (info.verb, &*info.group, &*info.namespace, &*info.resource, &*info.subresource, &*info.name);
            assert_eq!(found, (verb, group, namespace, resource, subresource, name), "{uri}");
        }
        for path in ["/version", "//api/v1/pods", "/", "*"] {
            let info = read(Method::GET, path);
            assert_eq!((info.is_resource, &*info.verb_name), (false, "get"), "{path}");
        }
    }

    #[test]
    fn long_paths_and_selectors_are_not_split() {
        let rest = "/a".repeat(20_000);
        let path = format!("/apis/g/v1/watch/namespaces/a/pods/p/proxy{rest}//");
        let info = read(Method::GET, &path);
        assert_eq!((&*info.name, &*info.subresource, &*info.rest), ("p", "proxy", &rest[1..]));
        let info = read(Method::GET, &format!("/api/v1/pods?labelSelector=a&fieldSelector={}", "a=a,".repeat(2000)));
        assert!(!info.selectors.labels.is_empty() && info.selectors.fields.is_empty());
    }

    #[test]
    fn field_selectors_can_select_a_single_name() {
        for (method, uri, expected) in [
            (Method::GET, "/api/v1/pods?fieldSelector=metadata.name%3Da", Some("a")),
            (Method::GET, "/api/v1/pods?watch=1&fieldSelector=status.phase!%3DFailed,metadata.name%3D%3Da", Some("a")),
            (Method::GET, "/api/v1/pods?fieldSelector=metadata.name!%3Da", None),
            (Method::GET, "/api/v1/pods?fieldSelector=metadata.name%3Da/b", None),
            // An escaped comma does not end a term.
            (Method::GET, "/api/v1/pods?fieldSelector=metadata.namespace!%3Dx%5C,metadata.name%3Dy", None),
            (Method::GET, "/api/v1/watch/pods?fieldSelector=metadata.name%3Da", None),
            (Method::DELETE, "/api/v1/namespaces/x/pods?fieldSelector=metadata.name%3Da", None),
        ] {
            assert_eq!(read(method, uri).selected_name(), expected, "{uri}");
        }
    }
}
