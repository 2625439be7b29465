//! The Unix socket for clients, and its file.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quorate_common::config::Settings;
use quorate_storage::identity::IDENTITY_FILE;
use tokio::net::UnixListener;

/// A bound socket. Dropping it removes its file.
pub(super) struct UnixSocket {
    /// `None` once the member serves the socket.
    listener: Option<UnixListener>,
    path: PathBuf,
}

impl UnixSocket {
    /// Binds `unixsocket`, if it is set.
    pub(super) fn bind(settings: &Settings) -> anyhow::Result<Option<Self>> {
        let Some((path, mode)) = settings.unixsocket() else { return Ok(None) };

        let bound = Self::bind_path(&path, mode, settings.tcp_backlog());
        match bound.with_context(|| format!("cannot listen on {} (unixsocket)", path.display())) {
            // Releases before 0.3.0 ignore the setting, and an upgrade must not keep a member from starting.
            Err(error) if settings.dir().join(IDENTITY_FILE).exists() => {
                tracing::error!("{error:#}; serving TCP clients only");
                Ok(None)
            }
            bound => bound.map(Some),
        }
    }

    fn bind_path(path: &Path, mode: Option<u32>, backlog: u32) -> io::Result<Self> {
        if is_abandoned_socket(path) {
            std::fs::remove_file(path)?;
        }

        // From here on, an error removes the file again.
        let listener = UnixListener::bind(path)?;
        let mut socket = Self { listener: None, path: path.to_owned() };

        // Tokio chooses its own backlog. A second `listen` replaces that.
        socket2::SockRef::from(&listener).listen(backlog.cast_signed())?;
        if let Some(mode) = mode {
            std::fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
        }

        socket.listener = Some(listener);
        Ok(socket)
    }

    pub(super) fn take_listener(&mut self) -> Option<UnixListener> {
        self.listener.take()
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // The next start replaces a file that stays.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Whether this is the file of a socket on which no process listens, as after a crash.
fn is_abandoned_socket(path: &Path) -> bool {
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    is_socket && UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}
