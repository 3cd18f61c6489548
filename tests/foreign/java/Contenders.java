import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.common.exception.EtcdExceptionFactory;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.MethodDescriptor;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/** Contends for locks and elections with jetcd, and retries at any member. ../retries.rs reads the output. */
public final class Contenders {
    private static final int QUEUES = 12;
    private static final List<Client> MEMBERS = new ArrayList<>();

    /** Gives each call a deadline, because a timeout on jetcd's futures does not cancel the call. */
    private static final class Deadline implements ClientInterceptor {
        @Override
        public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
            return next.newCall(method, options.withDeadlineAfter(1, TimeUnit.SECONDS));
        }
    }

    /** Repeats a call until it succeeds. Returns null if its lease is gone. */
    private static <T> T insist(Random random, Function<Client, CompletableFuture<T>> call) throws InterruptedException {
        while (true) {
            try {
                return call.apply(MEMBERS.get(random.nextInt(MEMBERS.size()))).get();
            } catch (ExecutionException error) {
                if (EtcdExceptionFactory.toEtcdException(error.getCause()).getErrorCode() == ErrorCode.NOT_FOUND) {
                    return null;
                }
                System.out.println("retry");
                Thread.sleep(50);
            }
        }
    }

    private static void contend(int queue, AtomicInteger holders, Random random) throws InterruptedException {
        ByteSequence name = ByteSequence.from("queue" + queue, StandardCharsets.UTF_8);
        while (true) {
            long lease = insist(random, it -> it.getLeaseClient().grant(3600)).getID();
            Thread.sleep(random.nextInt(2000));
            ByteSequence key = queue % 2 == 0
                ? insist(random, it -> it.getLockClient().lock(name, lease)).getKey()
                : insist(random, it -> it.getElectionClient().campaign(name, lease, name)).getLeader().getKey();
            if (holders.incrementAndGet() > 1) {
                System.out.println("WRONG: " + name + " has two holders");
            }
            Thread.sleep(200);
            if (insist(random, it -> it.getKVClient().get(key)).getCount() == 0) {
                System.out.println("WRONG: a holder has lost " + key);
            }
            holders.decrementAndGet();
            insist(random, it -> it.getLeaseClient().revoke(lease));
            System.out.println("released " + name);
        }
    }

    public static void main(String[] arguments) {
        for (String endpoint : System.getenv("KVD_ENDPOINTS").split(",")) {
            MEMBERS.add(Client.builder().endpoints(endpoint).interceptor(new Deadline()).build());
        }
        for (int number = 0; number < QUEUES; number++) {
            int queue = number;
            AtomicInteger holders = new AtomicInteger();
            for (int seed : new int[] {queue, QUEUES + queue}) {
                new Thread(() -> {
                    try {
                        contend(queue, holders, new Random(seed));
                    } catch (InterruptedException | RuntimeException error) {
                        System.out.println("WRONG: " + error);
                    }
                }).start();
            }
        }
    }
}
