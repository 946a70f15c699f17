//! A process whose workers are slow to catch up after a stall. It has no rival.

use super::super::layout::Layout;
use super::world::World;

#[test]
fn a_node_takes_no_changes_until_it_has_caught_up_and_a_primary_turns_unready_meanwhile() {
    let mut world = World::new(Layout::pair(4), 0);
    world.write(0, true);
    world.now += 1000;
    world.rivals[0].node.engine().set_behind(true);
    world.run(1500);
    assert!(world.rivals[0].node.is_ready());
    world.run(3000);
    let node = &world.rivals[0].node;
    assert!(!node.is_ready());
    assert_ne!(world.values(node), world.latest);

    node.engine().set_behind(false);
    world.run(1000);
    assert!(world.serves_all(0));
}
