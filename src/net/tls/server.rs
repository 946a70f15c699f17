//! The TLS settings and certificates that are in use. Open connections keep those with which they began.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};

use super::{Material, TlsError, TlsStream};
use crate::config::Config;
use crate::config::tls::{ListenTls, TlsPolicy, TlsUse};
use crate::net::x509::Validity;
use crate::time::FIRST_UPTIME_S;

/// Shared by the cache's listeners and the admin listener. It also exists without TLS, which a reload can enable.
#[derive(Default)]
pub struct ServerTls {
    policy: ArcSwap<TlsPolicy>,
    /// `None` while no listener has TLS.
    material: ArcSwapOption<Material>,
    refreshed_s: AtomicU32,
    refresh_failures: AtomicU64,
}

impl ServerTls {
    pub(crate) fn load(config: &Config) -> Result<Self, TlsError> {
        let tls = Self::default();
        tls.install(Material::of(config)?, FIRST_UPTIME_S);
        tls.set_policy(config.tls.policy());
        Ok(tls)
    }

    pub(crate) fn policy(&self) -> TlsPolicy {
        **self.policy.load()
    }

    pub(crate) fn set_policy(&self, policy: TlsPolicy) {
        self.policy.store(Arc::new(policy));
    }

    /// What a listener with this prefix does now.
    pub(crate) fn of_listener(&self, prefix: Option<ListenTls>) -> TlsUse {
        self.policy().of_listener(prefix)
    }

    pub(crate) fn material(&self) -> Option<Arc<Material>> {
        self.material.load_full()
    }

    pub(crate) fn install(&self, material: Option<Material>, now_s: u32) {
        self.material.store(material.map(Arc::new));
        self.refreshed_s.store(now_s, Ordering::Relaxed);
    }

    /// Installs `new`, unless another thread has replaced `old` while the files were being read.
    pub(crate) fn replace(&self, old: &Arc<Material>, new: Material, now_s: u32) {
        self.material.compare_and_swap(old, Some(Arc::new(new)));
        self.refreshed_s.store(now_s, Ordering::Relaxed);
    }

    /// Reads the files again, and logs the result. Does nothing without TLS.
    pub(crate) fn refresh(&self, now_s: u32) -> Result<(), TlsError> {
        let Some(old) = self.material() else {
            return Ok(());
        };
        match Material::load(&old.settings) {
            Ok(new) => {
                self.replace(&old, new, now_s);
                log::info!("certificates refreshed");
                Ok(())
            }
            Err(error) => {
                self.refresh_failures.fetch_add(1, Ordering::Relaxed);
                log::error!("certificates not refreshed, keeping the old ones: {error}");
                Err(error)
            }
        }
    }

    /// Starts TLS with this client certificate mode, on a connection from which `received` has already been read.
    pub(crate) fn begin(
        &self,
        mode: u8,
        received: Vec<u8>,
        now_s: u32,
    ) -> Result<TlsStream, TlsError> {
        let material = self.material();
        let material = material.ok_or_else(|| TlsError("TLS has been turned off".to_owned()))?;
        Ok(TlsStream::new(material.accept(mode)?, received, now_s))
    }

    /// Time at which the certificates were last read, in seconds of uptime.
    pub(crate) fn refreshed_s(&self) -> u32 {
        self.refreshed_s.load(Ordering::Relaxed)
    }

    pub(crate) fn refresh_failures(&self) -> u64 {
        self.refresh_failures.load(Ordering::Relaxed)
    }

    pub(crate) fn validity(&self) -> Option<Validity> {
        Some(self.material()?.chain.validity())
    }
}
