//! Keeps an acceptor or connector in step with its files, together with the validity of their certificates.

use std::sync::Arc;
use std::time::Duration;

use crate::expiry::{self, Sources, User, Validity};
use crate::{Reloaded, TlsError};

pub(crate) struct Reloader<T>(Reloaded<(T, Vec<Validity>)>);

impl<T: Clone + Send + Sync + 'static> Reloader<T> {
    pub(crate) fn start(
        sources: Sources,
        refresh: Option<Duration>,
        make: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, TlsError> {
        let files = sources.files().cloned().collect();
        let load = move || make().map(|value| (value, sources.validities()));
        let reloader = Arc::new(Self(Reloaded::new("TLS", files, refresh, load)?));
        expiry::register(reloader.clone());
        Ok(reloader)
    }

    pub(crate) fn get(&self) -> T {
        self.0.get().0.clone()
    }
}

impl<T: Send + Sync> User for Reloader<T> {
    fn validities(&self) -> Vec<Validity> {
        self.0.get().1.clone()
    }
}
