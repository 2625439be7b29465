//! Who may connect and do what: addresses, TLS, users and tokens, and clients that send invalid input.

mod binding;
mod helpers;
mod hostile;
mod malformed;
mod password;
mod permissions;
mod permits;
mod system_users;
mod tls;
mod users;
