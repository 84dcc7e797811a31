// java RedissonObjects.java HOST:PORT
// Prints "working" when its objects are filled, goes on after a line of input, and prints what it saw as JSON.

import static java.util.concurrent.TimeUnit.HOURS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.time.Duration;
import java.util.List;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import org.redisson.Redisson;
import org.redisson.api.RateType;
import org.redisson.api.map.event.EntryExpiredListener;
import org.redisson.api.map.event.EntryUpdatedListener;
import org.redisson.config.Config;

public class RedissonObjects {
  public static void main(String[] arguments) throws Exception {
    var config = new Config().setMinCleanUpDelay(1).setMaxCleanUpDelay(1);
    config.useSingleServer().setAddress("redis://" + arguments[0]).setTimeout(60_000).setPingConnectionInterval(0)
        .setConnectionMinimumIdleSize(2);
    var redisson = Redisson.create(config);
    var seen = new TreeMap<String, Object>();

    var cache = redisson.<String, String>getMapCache("cache");
    var expired = new CompletableFuture<String>();
    var updated = new CompletableFuture<List<String>>();
    cache.addListener((EntryExpiredListener<String, String>) event -> expired.complete(event.getKey()));
    cache.addListener((EntryUpdatedListener<String, String>)
        event -> updated.complete(List.of(event.getOldValue(), event.getValue())));
    cache.put("short", "gone", 1, SECONDS);
    cache.put("long", "old", 1, HOURS, 1, HOURS);

    var limiter = redisson.getRateLimiter("limiter");
    limiter.trySetRate(RateType.OVERALL, 5, Duration.ofHours(1));
    var first = limiter.tryAcquire(3);

    var queue = redisson.<String>getBlockingQueue("queue");
    var delayed = redisson.getDelayedQueue(queue);
    var start = System.currentTimeMillis();
    delayed.offer("first", 1, SECONDS);
    delayed.offer("never", 1, HOURS);
    delayed.offer("second", 2, SECONDS);

    System.out.println("working");
    System.in.read();

    cache.put("long", "new", 1, HOURS);
    seen.put("updated", updated.get());
    seen.put("expired", expired.get());
    seen.put("cached", cache.readAllMap());

    seen.put("permits", List.of(first, limiter.tryAcquire(3), limiter.tryAcquire(2), limiter.tryAcquire()));
    var quick = redisson.getRateLimiter("quick");
    quick.trySetRate(RateType.OVERALL, 2, Duration.ofMillis(300));
    var before = System.currentTimeMillis();
    for (var turn = 0; turn < 3; turn++) quick.acquire(2);
    seen.put("waited_ms", System.currentTimeMillis() - before);

    seen.put("taken", List.of(queue.take(), queue.take()));
    seen.put("delayed_ms", System.currentTimeMillis() - start);
    seen.put("waiting", delayed.readAll());

    System.out.println(new ObjectMapper().writeValueAsString(seen));
    System.exit(0);
  }
}
