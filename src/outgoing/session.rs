//! The connections to a webhook that has credentials in a kubeconfig. The files that it refers to may be replaced at any time.

use std::time::{Duration, Instant};

use http::HeaderMap;
use kontiki_pki::Pair;
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::tls::Trust;
use parking_lot::Mutex;

use super::callouts::Client;
use super::client::Route;

/// A call reads the files again if they were last read so long ago.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

pub struct Session {
    route: Route,
    state: Mutex<State>,
}

struct State {
    kubeconfig: Kubeconfig,
    /// `None` before the first call. The kubeconfig may have been read long before this session began.
    read_at: Option<Instant>,
    /// Why the files were not taken over the last time. It is logged once.
    problem: Option<String>,
    /// What `client` was created with.
    tls: (Trust, Option<Pair>),
    client: Client,
}

impl Session {
    /// Fails if a certificate, key or token can't be used.
    pub fn new(kubeconfig: Kubeconfig, route: Route) -> Result<Session, String> {
        let credentials = kubeconfig.stored_credentials()?;
        let tls = (kubeconfig.trust(), credentials.client);
        let client = Client::new(route.clone(), &tls.0, tls.1.as_ref())?;
        Ok(Session { route, state: Mutex::new(State { kubeconfig, read_at: None, problem: None, tls, client }) })
    }

    /// The client and the headers for a call. With other certificates, the call gets a new connection.
    pub async fn current(&self) -> Result<(Client, HeaderMap), String> {
        let kubeconfig = self.reread();
        let credentials = kubeconfig.credentials().await?;
        let mut state = self.state.lock();
        if kubeconfig.has_plugin() {
            let trust = state.tls.0.clone();
            state.connect(&self.route, (trust, credentials.client))?;
        }
        Ok((state.client.clone(), credentials.headers))
    }

    /// To be called when the server answers 401.
    pub fn refused(&self) {
        self.state.lock().kubeconfig.refused();
    }

    fn reread(&self) -> Kubeconfig {
        let mut state = self.state.lock();
        if state.read_at.is_none_or(|at| at.elapsed() >= REREAD_INTERVAL) {
            // While a certificate and its key are being replaced, they don't match.
            let problem = state.reread(&self.route).err();
            if let Some(error) = problem.as_ref().filter(|_| problem != state.problem) {
                let server = &state.kubeconfig.server;
                tracing::warn!(
                    server,
                    error,
                    "failed to reload the credentials for a webhook: the previous ones stay in use"
                );
            }
            (state.read_at, state.problem) = (Some(Instant::now()), problem);
        }
        state.kubeconfig.clone()
    }
}

impl State {
    fn reread(&mut self, route: &Route) -> Result<(), String> {
        // The token must not expire because a certificate is wrong.
        self.kubeconfig.reread_token();
        let kubeconfig = self.kubeconfig.reread()?;
        let identity =
            if kubeconfig.has_plugin() { self.tls.1.clone() } else { kubeconfig.stored_credentials()?.client };
        self.connect(route, (kubeconfig.trust(), identity))?;
        self.kubeconfig = kubeconfig;
        Ok(())
    }

    fn connect(&mut self, route: &Route, tls: (Trust, Option<Pair>)) -> Result<(), String> {
        if tls != self.tls {
            self.client = Client::new(route.clone(), &tls.0, tls.1.as_ref())?;
            self.tls = tls;
        }
        Ok(())
    }
}
