//! What operators start, configure and read: the command line, settings, logs, status and metrics.

mod background_work;
mod command_line;
mod log_lines;
mod overview;
mod redis_conf;
mod references;
mod settings_route;
mod slow_requests;
mod supervisor;
mod troubles;
mod wrong_clocks;
