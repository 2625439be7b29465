//! A write that changes only numbers, a TTL or fields outside the schema updates its document in place.

use crate::replica::{Replica, words};

fn write(replica: &mut Replica, command: &str) {
    replica.write(&words(command));
    replica.catch_up();
}

fn shop() -> Replica {
    let mut replica = Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT g TAG n NUMERIC INDEXMISSING p GEO v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
        "HSET a t 'red fox' g x n 1 p 1,1 v a",
        "HSET b t 'red fox' g x n 2 p 1,1 v b",
    ]);
    replica.catch_up();
    replica
}

#[test]
fn a_new_number_leaves_nothing_to_compact() {
    let replica = &mut shop();
    let memory = replica.indexes.memory();
    write(replica, "HSET a n 5 other 1");
    assert_eq!(replica.indexes.memory(), memory);

    assert_eq!(replica.search("i", "@n:[0 1]", "NOCONTENT"), "0");
    assert_eq!(replica.search("i", "\"red fox\" @n:[5 5] @g:{x}", "NOCONTENT"), "1 a");
    assert_eq!(replica.search("i", "*", "NOCONTENT SORTBY n DESC"), "2 a b");
    assert_eq!(replica.search("i", "fox", "NOCONTENT"), "2 b a", "the later write comes last, as after a rebuild");
}

#[test]
fn a_new_ttl_counts() {
    let replica = &mut shop();
    write(replica, "PEXPIRE a 10");
    write(replica, "PEXPIRE b 10");
    write(replica, "PERSIST b");
    assert_eq!(replica.indexes.document_count().with_ttl, 1);

    replica.now_ms += 10;
    write(replica, "SET other 1");
    assert_eq!(replica.search("i", "*", "NOCONTENT"), "1 b");
    assert_eq!(replica.indexes.next_expiry_ms(), None);
}

#[test]
fn any_other_change_is_indexed() {
    let replica = &mut shop();
    let changes = [
        ("HSET a t blue", "blue"),
        ("HSET a g y", "@g:{y}"),
        ("HSET a p 2,2", "@p:[2 2 1 km]"),
        ("HSET a v z", "@v:[VECTOR_RANGE 0 $q]"),
        ("HDEL a n", "ismissing(@n)"),
        ("HSET a n 7", "@n==7"),
        ("HSET b n invalid", "*"),
        ("HSET a m 3", "*"),
        ("FT.ALTER i SCHEMA ADD m NUMERIC", "@m==3"),
    ];
    for (change, query) in changes {
        write(replica, change);
        assert_eq!(replica.search("i", query, "NOCONTENT PARAMS 2 q z DIALECT 2"), "1 a", "{change}");
    }

    let lists = &mut Replica::with(&["FT.CREATE i ON JSON SCHEMA $.n AS n NUMERIC"]);
    for (numbers, expected) in [("[1,2]", "1"), ("[1,3]", "0"), ("2", "1"), ("[]", "0"), ("[2]", "1"), ("[3]", "0")] {
        write(lists, &format!("JSON.SET a $ {{\"n\":{numbers}}}"));
        assert_eq!(lists.search("i", "@n==2", "LIMIT 0 0"), expected, "{numbers}");
    }
}
