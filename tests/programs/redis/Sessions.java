import java.time.Duration;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Configuration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.Session;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;
import org.springframework.session.data.redis.config.annotation.web.http.EnableRedisIndexedHttpSession;
import org.springframework.session.events.AbstractSessionEvent;

/** Spring Session's indexed sessions: one is deleted, and one expires. Usage: java Sessions.java HOST PORT */
public class Sessions {
    /** Without the periodic cleanup, nothing touches the key that expires. */
    @Configuration(proxyBeanMethods = false)
    @EnableRedisIndexedHttpSession(cleanupCron = "-")
    static class Settings {}

    static final BlockingQueue<AbstractSessionEvent> events = new LinkedBlockingQueue<>();

    public static void main(String[] arguments) throws Exception {
        try (var context = new AnnotationConfigApplicationContext()) {
            context.registerBean(
                    LettuceConnectionFactory.class,
                    () -> new LettuceConnectionFactory(arguments[0], Integer.parseInt(arguments[1])));
            context.register(Settings.class);
            context.addApplicationListener(event -> {
                if (event instanceof AbstractSessionEvent each) events.add(each);
            });
            context.refresh();
            use(context.getBean(RedisIndexedSessionRepository.class));
        }
    }

    static <S extends Session> void use(FindByIndexNameSessionRepository<S> sessions) throws Exception {
        String id = create(sessions, "ann", 600);
        System.out.println("ann has " + sessions.findByPrincipalName("ann").size());
        sessions.deleteById(id);
        printEvent();
        create(sessions, "bob", 3);
        printEvent();
        for (String user : new String[] {"ann", "bob"}) {
            System.out.println(user + " has " + sessions.findByPrincipalName(user).size());
        }
    }

    static <S extends Session> String create(FindByIndexNameSessionRepository<S> sessions, String user, int seconds)
            throws Exception {
        S session = sessions.createSession();
        session.setAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME, user);
        session.setMaxInactiveInterval(Duration.ofSeconds(seconds));
        sessions.save(session);
        printEvent();
        return session.getId();
    }

    static void printEvent() throws Exception {
        System.out.println(events.poll(60, TimeUnit.SECONDS).getClass().getSimpleName());
    }
}
