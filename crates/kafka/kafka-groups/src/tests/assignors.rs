use crate::*;

/// A member that subscribes to the topics whose bits are set. Topic `id` has `id + 2` partitions.
fn member(bits: u32) -> ConsumerMember {
    let topic = |id: u32| Topic { name: String::new(), full_name: String::new(), id: id.into(), partitions: id + 2 };
    ConsumerMember { topics: (0..8).filter(|id| bits & (1 << id) != 0).map(topic).collect(), ..Default::default() }
}

/// Returns the number of partitions that the members lose.
fn assign(assignor: Assignor, members: &mut [ConsumerMember]) -> usize {
    let targets = assignor.assign(&members.iter().collect::<Vec<_>>());
    let replace = |(member, target): (&mut ConsumerMember, Assignment)| {
        std::mem::replace(&mut member.target, target).difference(&member.target).count()
    };
    members.iter_mut().zip(targets).map(replace).sum()
}

#[test]
fn range_cuts_each_topic_into_contiguous_parts() {
    let mut members = [member(0b1010), member(0b1010)];
    assign(Assignor::Range, &mut members);
    assert_eq!(members[0].target, [(1, 0), (1, 1), (3, 0), (3, 1), (3, 2)].into());
    assert_eq!(members[1].target, [(1, 2), (3, 3), (3, 4)].into());
}

#[test]
fn uniform_moves_only_what_a_new_member_needs() {
    let mut members = vec![member(0xff)];
    assign(Assignor::Uniform, &mut members);
    for count in 2..50 {
        members.push(member(0xff));
        assert_eq!(assign(Assignor::Uniform, &mut members), 44 / count);
    }
    while members.pop().is_some() {
        assert_eq!(assign(Assignor::Uniform, &mut members), 0);
    }
}

#[test]
fn uniform_is_complete_and_balanced_for_any_subscriptions() {
    let mut state = 1u32;
    let mut members = Vec::new();
    for round in 0..500 {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        members.push(member(state >> 24));
        if members.len() > 1 + round % 9 {
            members.drain(..(state as usize >> 8) % members.len());
        }
        assign(Assignor::Uniform, &mut members);
        for topic in members.iter().flat_map(|member| &member.topics) {
            for index in 0..topic.partitions as i32 {
                let owners: Vec<_> = members.iter().filter(|one| one.target.contains(&(topic.id, index))).collect();
                let [owner] = owners[..] else { panic!("{} owners", owners.len()) };
                let mut subscribers = members.iter().filter(|one| one.topics.contains(topic));
                assert!(
                    owner.topics.contains(topic) && subscribers.all(|one| owner.target.len() <= one.target.len() + 1)
                );
            }
        }
    }
}
