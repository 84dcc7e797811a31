// Appends numbers through Sentinel, and prints those that were acknowledged: Failover MASTER TOKEN ADDRESS...
import java.util.Arrays;
import java.util.stream.Collectors;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisSentinelPool;
import redis.clients.jedis.exceptions.JedisException;

public class Failover {
    public static void main(String[] arguments) throws InterruptedException {
        var sentinels = Arrays.stream(arguments).skip(2).map(HostAndPort::from).collect(Collectors.toSet());
        var config = DefaultJedisClientConfig.builder().password(arguments[1]).timeoutMillis(3000).build();
        var pool = new JedisSentinelPool(arguments[0], sentinels, config, config);
        for (int number = 0; ; number++) {
            try (var jedis = pool.getResource()) {
                jedis.rpush("jedis", Integer.toString(number));
                System.out.println("jedis " + number);
            } catch (JedisException error) {
                System.err.println(error);
            }
            Thread.sleep(200);
        }
    }
}
