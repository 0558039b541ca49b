//! A single-threaded executor whose clock jumps to the next timer whenever every future is waiting.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

thread_local! {
    /// Runs far ahead of the real clock, which `Throttle::new` reads.
    static NOW: Cell<Instant> = Cell::new(Instant::now() + Duration::from_hours(24));
    static TIMERS: RefCell<BTreeMap<Instant, Vec<oneshot::Sender<()>>>> = RefCell::default();
}

pub(super) fn now() -> Instant {
    NOW.get()
}

pub(super) async fn sleep(duration: Duration) {
    sleep_until(now() + duration).await;
}

pub(super) async fn sleep_until(time: Instant) {
    if time > now() {
        let (sender, fired) = oneshot::channel();
        TIMERS.with_borrow_mut(|timers| timers.entry(time).or_default().push(sender));
        let _ = fired.await;
    }
}

pub(super) async fn timeout<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep(limit) => None,
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    TIMERS.take();
    let woken = Arc::new(Woken(AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&woken));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        while !woken.0.swap(false, Ordering::Relaxed) {
            // Dropping the senders wakes the sleepers.
            NOW.set(TIMERS.with_borrow_mut(BTreeMap::pop_first).unwrap().0);
        }
    }
}
