//! How clients are served, whichever member they reach: pipelines, proxying, steering, and the limits of a connection.

mod answers;
mod clients;
mod large_replies;
mod limits;
mod loading;
mod pauses;
mod pools;
mod proxy;
mod remote_clients;
mod sentinel;
mod slow_commands;
mod steering;
mod write_replies;
