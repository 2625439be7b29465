//! Users in the replicated state: which units they stop, and what scripts may do.

use quorate_keyspace::{Admission, USERS_CHANGED, encode_setting_unit};

use crate::common::{Member, admitted_unit, shown, user_unit};

#[test]
fn a_unit_does_not_run_if_its_user_has_changed_since_its_admission() {
    let mut member = Member::newest();
    member.apply(user_unit("ann", "on ~* +@all"));
    let ann = member.admission("ann");
    let run = |member: &mut Member, admission| member.apply(admitted_unit(&admission, &["INCR n"]));
    member.apply(user_unit("bob", "on"));
    assert_eq!([run(&mut member, ann), run(&mut member, Admission::DEFAULT)], [":1\\r\\n", ":2\\r\\n"]);
    member.apply(user_unit("default", "on ~* +get"));
    // Changed, removed, and created again.
    for rules in ["on ~* +get", "", "on ~* +@all"] {
        member.apply(user_unit("ann", rules));
        member = member.restored();
        for admission in [ann, Admission::DEFAULT] {
            assert_eq!(run(&mut member, admission), shown(USERS_CHANGED), "{rules}");
        }
    }
    assert_eq!(run(&mut member, Admission::MEMBER), ":3\\r\\n");
}

#[test]
fn scripts_and_sort_obey_the_rules_of_their_user() {
    let mut member = Member::newest();
    member.apply(user_unit("ann", "on ~own:* ~by %R~shared &news +@all -del \"(~other +incr)\""));
    member.run("RPUSH own:list 1");
    let ann = member.admission("ann");
    for (call, reply) in [
        ("set own:1 v", "+OK"),
        ("get shared", "$-1"),
        ("incr other", ":1"),
        ("set shared v", "-ERR ACL failure in script: No permissions to access a key"),
        ("get other", "-ERR ACL failure in script: No permissions to access a key"),
        ("del own:1", "-ERR ACL failure in script: User ann has no permissions to run the 'del' command"),
        ("publish secrets v", "-ERR ACL failure in script: No permissions to access a channel"),
        ("sort own:list store by store victim", "-ERR ACL failure in script: No permissions to access a key"),
        ("sort own:list get secret:*", "-ERR GET option of SORT denied due to insufficient ACL permissions."),
        ("sort own:list by secret:*", "-ERR BY option of SORT denied due to insufficient ACL permissions."),
    ] {
        let got = member.apply(admitted_unit(&ann, &[&format!("EVAL \"return redis.pcall(unpack(ARGV))\" 0 {call}")]));
        assert!(got.starts_with(&shown(reply.as_bytes())), "{call}: {got}");
    }
    // A call without its key.
    member.apply(admitted_unit(&ann, &["EVAL \"redis.call('set', 'own:2', 'v') redis.acl_check_cmd('sort')\" 0"]));
    member.expect("GET own:2", "$1\r\nv\r\n");
}

#[test]
fn only_rules_that_older_members_cannot_read_need_level_5() {
    let mut member = Member::newest();
    for (rules, level) in [("db=1 alldbs -hotkeys", 4), ("db=1", 5), ("\"(resetdbs)\"", 5), ("-@array", 5)] {
        member.apply(user_unit("ann", rules));
        member = member.restored();
        assert_eq!(member.keyspace.users().by_name[&b"ann"[..]].definition.required_level(), level, "{rules}");
    }
}

#[test]
fn the_commands_that_scripts_cannot_call_are_part_of_a_snapshot() {
    let mut member = Member::newest();
    for (commands, reply) in [(vec!["incr".to_owned()], "-ERR Unknown Redis command"), (Vec::new(), ":1")] {
        for (name, value) in member.keyspace.settings().changes_to_disable(&commands) {
            member.apply(encode_setting_unit(&name, value));
        }
        member = member.restored();
        let got = member.apply(admitted_unit(&Admission::DEFAULT, &["EVAL \"return redis.call('INCR', 'n')\" 0"]));
        assert!(got.starts_with(reply), "{got}");
    }
}
