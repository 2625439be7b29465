//! Text of errors for people.

/// An error with its causes. Some errors contain the text of their cause, which then does not appear again.
pub fn with_causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use quorate_raft::NodeError;

    use super::*;

    #[test]
    fn each_cause_appears_once() {
        let taken = || std::io::Error::other("address in use");
        let error = NodeError::Listen { addr: "a:1".to_owned(), source: taken() };
        assert_eq!(with_causes(&error.into()), "cannot listen on a:1: address in use");
        let error = Err::<(), _>(taken()).context("cannot listen").context("cannot start").unwrap_err();
        assert_eq!(with_causes(&error), "cannot start: cannot listen: address in use");
    }
}
