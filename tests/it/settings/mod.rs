//! Each documented setting has an effect. `coverage` names the test of each; the other files have those that fit no
//! other subject.

mod changed_lines;
mod coverage;
mod helpers;
mod members;
mod network;
mod replies;
mod storage;
