//! Downloads the OpenAPI documents of aggregated API servers. After a failed download, the previous document is still served.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http::header::{ACCEPT, ETAG, HeaderMap, HeaderValue, IF_NONE_MATCH};
use kontiki_api::openapi::{ConvertedDocument, Part};
use kontiki_limits::compute;
use serde_json::{Value, json};

use super::Aggregator;
use super::reports::Report;
use super::services::ApiService;

/// kube-aggregator's timeout. Servers generate their documents on first use, which can take long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The OpenAPI documents of one APIService.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct OpenApiDocuments {
    v3: V3Source,
    /// `None`: the server has no v2 document, or it hasn't been downloaded yet.
    v2: Option<V2Download>,
}

/// Where the v3 document of a group version comes from.
#[derive(Debug, Clone, Default, PartialEq)]
enum V3Source {
    #[default]
    Missing,
    /// The server publishes the document at this URL, and requests for it are forwarded.
    Server(String),
    /// The server doesn't support v3.
    Conversion,
}

/// What is kept of a server's v2 document.
#[derive(Debug, Clone, PartialEq)]
struct V2Download {
    etag: Option<HeaderValue>,
    part: Arc<Part>,
    /// Set if the document was downloaded for [`V3Source::Conversion`].
    converted: Option<Arc<ConvertedDocument>>,
}

impl OpenApiDocuments {
    fn converted(&self) -> Option<&Arc<ConvertedDocument>> {
        self.v2.as_ref()?.converted.as_ref().filter(|_| self.v3 == V3Source::Conversion)
    }
}

impl Aggregator {
    /// The entries of `/openapi/v3` for the group versions of other servers.
    pub fn openapi_paths(&self) -> Vec<(String, Value)> {
        let services = self.services.read();
        let reports = self.reports.read();
        let entry = |(name, report): (&String, &Report)| {
            let path = services.by_name.get(name)?.path();
            let url = match &report.openapi.v3 {
                V3Source::Server(url) => url.clone(),
                _ => format!("/openapi/v3{path}?hash={}", report.openapi.converted()?.hash()),
            };
            Some((path.trim_start_matches('/').to_owned(), json!({"serverRelativeURL": url})))
        };
        reports.reports.iter().filter_map(entry).collect()
    }

    /// Returns the aggregated servers' parts of the OpenAPI v2 document, sorted by APIService name.
    pub fn openapi_parts(&self) -> Vec<Arc<Part>> {
        let reports = self.reports.read();
        let mut parts: Vec<_> =
            reports.reports.iter().filter_map(|(name, report)| Some((name, report.openapi.v2.as_ref()?))).collect();
        parts.sort_by_key(|(name, _)| *name);
        parts.into_iter().map(|(_, download)| download.part.clone()).collect()
    }

    /// Returns the document for a request path below `/openapi/v3`, if that document was converted from v2.
    pub(crate) fn converted_openapi(&self, path: &str) -> Option<Arc<ConvertedDocument>> {
        if !path.starts_with("/openapi/") {
            return None;
        }
        let service = self.services.read().route(path).cloned()?;
        self.reports.read().reports.get(&service.name)?.openapi.converted().cloned()
    }

    /// Downloads a server's documents, and updates its report. Returns false if that should be retried soon.
    pub(super) async fn refresh_openapi(&self, service: &ApiService) -> bool {
        // A server that becomes available is refreshed at once.
        if !service.remote.as_ref().is_some_and(|remote| remote.is_available) {
            return true;
        }

        let v3 = self.fetch_v3_source(service).await;
        let v3 = v3.map(|source| self.reports.write().update(&service.name, |report| report.openapi.v3 = source));
        let v2 = self.fetch_v2(service).await;
        let v2 = v2.map(|download| self.reports.write().update(&service.name, |report| report.openapi.v2 = download));

        let Err(error) = v3.and(v2) else { return true };
        tracing::debug!(
            api_service = service.name,
            error,
            "failed to read the OpenAPI document of an aggregated API server"
        );
        false
    }

    async fn fetch_v3_source(&self, service: &ApiService) -> Result<V3Source, String> {
        let response = self.read(service, "/openapi/v3", HeaderMap::new(), TIMEOUT).await?;
        let index = match response.code {
            StatusCode::OK => response.json()?,
            StatusCode::NOT_FOUND => return Ok(V3Source::Conversion),
            code => return Err(format!("/openapi/v3 returned {code}")),
        };
        let url = &index["paths"][service.path().trim_start_matches('/')]["serverRelativeURL"];
        Ok(url.as_str().map_or(V3Source::Missing, |url| V3Source::Server(url.to_owned())))
    }

    /// Downloads the v2 document, unless the ETag of the cached download still matches.
    async fn fetch_v2(&self, service: &ApiService) -> Result<Option<V2Download>, String> {
        let known =
            self.reports.read().reports.get(&service.name).map(|report| report.openapi.clone()).unwrap_or_default();
        let needs_conversion = known.v3 == V3Source::Conversion;
        let cached = known.v2.filter(|download| download.converted.is_some() == needs_conversion);

        let mut headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static("application/json"))]);
        if let Some(etag) = cached.as_ref().and_then(|download| download.etag.clone()) {
            headers.insert(IF_NONE_MATCH, etag);
        }
        let response = self.read(service, "/openapi/v2", headers, TIMEOUT).await?;
        match response.code {
            StatusCode::OK => {}
            StatusCode::NOT_MODIFIED if cached.is_some() => return Ok(cached),
            StatusCode::NOT_FOUND => return Ok(None),
            code => return Err(format!("/openapi/v2 returned {code}")),
        }

        let group = service.group.clone();
        let version = service.version.clone();
        compute::run(move || {
            // A parsed document is large, so it is parsed twice rather than cloned.
            let part = Arc::new(Part::read(response.json()?, &group, &version));
            let converted =
                if needs_conversion { Some(Arc::new(ConvertedDocument::from_v2(response.json()?))) } else { None };
            Ok(Some(V2Download { etag: response.headers.get(ETAG).cloned(), part, converted }))
        })
        .await
    }
}
