//! The Unix socket for clients.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::PathBuf;

use anyhow::Context;
use quorate_common::config::Settings;
use quorate_storage::identity::IDENTITY_FILE;
use tokio::net::UnixListener;

/// Removes the socket's file when it is dropped.
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start replaces a file that stays.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Binds `unixsocket`, if it is set.
pub(super) fn bind(settings: &Settings) -> anyhow::Result<Option<(UnixListener, SocketFile)>> {
    let Some((path, mode)) = settings.unixsocket() else { return Ok(None) };
    let listen = || -> io::Result<_> {
        let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
        let is_dead = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        if is_socket && std::os::unix::net::UnixStream::connect(&path).is_err_and(is_dead) {
            std::fs::remove_file(&path)?;
        }
        let bound = (UnixListener::bind(&path)?, SocketFile(path.clone()));
        socket2::SockRef::from(&bound.0).listen(settings.tcp_backlog().cast_signed())?;
        mode.map_or(Ok(()), |mode| std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)))?;
        Ok(bound)
    };
    match listen().with_context(|| format!("cannot listen on {} (unixsocket)", path.display())) {
        // Releases before 0.3.0 ignore the setting, and an upgrade must not keep a member from starting.
        Err(error) if settings.dir().join(IDENTITY_FILE).exists() => {
            tracing::error!("{error:#}; serving TCP clients only");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}
