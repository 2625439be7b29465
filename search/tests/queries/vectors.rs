//! Exact search, the graph, and its cache.

use std::collections::BTreeMap;

use quorate_keyspace::Keyspace;
use quorate_search::Indexes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::replica::{NoLimits, Replica, words};

const COUNT: usize = 4000;

type Vector = [f32; 6];

fn bytes_of(vector: &Vector) -> Vec<u8> {
    vector.iter().flat_map(|element| element.to_le_bytes()).collect()
}

struct Space {
    replica: Replica,
    model: BTreeMap<usize, Vector>,
    random: StdRng,
}

impl Space {
    fn empty() -> Self {
        let attributes = "TYPE FLOAT32 DIM 6 DISTANCE_METRIC L2 M 8 EF_CONSTRUCTION 40 EF_RUNTIME 32";
        let replica =
            Replica::with(&[&format!("FT.CREATE space SCHEMA id NUMERIC vector VECTOR HNSW 12 {attributes}")]);
        Self { replica, model: BTreeMap::new(), random: StdRng::seed_from_u64(3) }
    }

    fn new() -> Self {
        let mut space = Self::empty();
        (0..COUNT).for_each(|id| space.put(id));
        space
    }

    fn put(&mut self, id: usize) {
        let vector: Vector = self.random.random();
        self.put_vector(id, vector);
    }

    fn put_vector(&mut self, id: usize, vector: Vector) {
        self.replica.write(&[words(&format!("HSET {id} id {id} vector")), vec![bytes_of(&vector)]].concat());
        self.model.insert(id, vector);
    }

    fn link(&mut self) {
        self.replica.catch_up();
        while self.replica.indexes.has_graph_work() {
            self.replica.indexes.work_on_graphs(100);
        }
    }

    fn find(&mut self, query: &str, vector: &Vector) -> Vec<usize> {
        let command = words(&format!("FT.SEARCH space '{query}' NOCONTENT LIMIT 0 1000 DIALECT 2 PARAMS 2 v"));
        let reply = self.replica.query_within(&[command, vec![bytes_of(vector)]].concat(), &NoLimits).unwrap();
        reply[1..].iter().map(|key| key.parse().unwrap()).collect()
    }

    /// The ids below `end` with their distances, the nearest first.
    fn scan(&self, vector: &Vector, end: usize) -> Vec<(f32, usize)> {
        let distance = |other: &Vector| vector.iter().zip(other).map(|(own, other)| (own - other).powi(2)).sum::<f32>();
        let mut all: Vec<(f32, usize)> = self.model.range(..end).map(|(id, other)| (distance(other), *id)).collect();
        all.sort_by(|one, other| one.0.total_cmp(&other.0));
        all
    }

    fn recall(&mut self, end: usize) -> f64 {
        let mut hits = 0;
        for _ in 0..30 {
            let vector: Vector = self.random.random();
            let found = self.find(&format!("@id:[0 ({end}]=>[KNN 10 @vector $v]"), &vector);
            assert_eq!(found.len(), 10);
            hits += self.scan(&vector, end)[..10].iter().filter(|(_, id)| found.contains(id)).count();
        }
        hits as f64 / 300.0
    }
}

#[test]
fn the_graph_keeps_its_recall_while_vectors_change() {
    let mut space = Space::new();
    assert_eq!(space.recall(COUNT), 1.0, "unlinked vectors are searched exactly");

    space.link();
    assert!(space.recall(COUNT) > 0.97);
    assert_eq!(space.recall(100), 1.0, "a selective filter searches exactly");

    space.put(7);
    let newest = space.model[&7];
    assert_eq!(space.find("*=>[KNN 1 @vector $v]", &newest), [7]);

    (0..COUNT).step_by(2).for_each(|id| space.put(id));
    assert!(space.recall(COUNT) > 0.97);
    space.link();
    assert!(space.recall(COUNT) > 0.97);

    let center = [0.5; 6];
    let near = space.scan(&center, COUNT).into_iter().take_while(|(distance, _)| *distance <= 0.1).count();
    assert!(near > 5);
    assert_eq!(space.find("@vector:[VECTOR_RANGE 0.1 $v]", &center).len(), near);
}

#[test]
fn a_saved_graph_spares_the_linking() {
    let mut space = Space::new();
    space.link();
    let mut saved = space.replica.indexes.save_graphs();
    (0..100).for_each(|id| space.put(id));

    space.replica.keyspace = Keyspace::from_view(&space.replica.keyspace.view());
    space.replica.indexes = Indexes::default();
    space.replica.catch_up();
    let unlinked = |space: &Space| space.replica.indexes.status()[0].unlinked_vectors as usize;

    saved[100] ^= 1;
    space.replica.indexes.load_graphs(&saved);
    assert_eq!(unlinked(&space), COUNT, "a damaged file is ignored");

    saved[100] ^= 1;
    space.replica.indexes.load_graphs(&saved);
    assert_eq!(unlinked(&space), 100);
    assert!(space.recall(COUNT) > 0.97);
}

#[test]
fn copies_of_one_vector_trap_no_search() {
    const COPIES: usize = 200;
    let center = [0.5; 6];
    let mut space = Space::empty();
    (0..COPIES).for_each(|id| space.put_vector(id, center));
    space.link();
    (COPIES..COUNT).for_each(|id| space.put(id));
    space.link();

    let others: Vec<(usize, Vector)> = space.model.range(COPIES..COPIES + 300).map(|(id, at)| (*id, *at)).collect();
    let misses = others.iter().filter(|(id, vector)| space.find("*=>[KNN 1 @vector $v]", vector) != [*id]).count();
    assert_eq!(misses, 0);
    assert!(space.find("*=>[KNN 8 @vector $v]", &center).iter().all(|id| *id < COPIES));
}
