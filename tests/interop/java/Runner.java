import java.io.PrintWriter;
import java.util.Arrays;
import java.util.concurrent.TimeUnit;
import org.junit.internal.runners.statements.FailOnTimeout;
import org.junit.runner.Description;
import org.junit.runner.JUnitCore;
import org.junit.runner.notification.Failure;
import org.junit.runner.notification.RunListener;
import org.junit.runner.notification.RunNotifier;
import org.junit.runners.BlockJUnit4ClassRunner;
import org.junit.runners.model.FrameworkMethod;
import org.junit.runners.model.Statement;

/**
 * Runs JUnit 4 classes with a timeout per test: Runner REPORT FILTER CLASS...
 *
 * <p>Each test adds a line to REPORT when it ends: its name, its outcome and the lines of its
 * failure, separated by tabs.
 */
public class Runner {
    static final int TEST_TIMEOUT_S = 120;

    public static void main(String[] arguments) throws Exception {
        JUnitCore junit = new JUnitCore();
        junit.addListener(new Report(new PrintWriter(arguments[0], "UTF-8")));
        for (String name : Arrays.copyOfRange(arguments, 2, arguments.length)) {
            junit.run(new ClassRunner(Class.forName(name), arguments[1]));
        }
        // Some tests leave connection threads behind.
        System.exit(0);
    }

    static String nameOf(Description test) {
        return test.getTestClass().getSimpleName() + "." + test.getMethodName();
    }

    static class ClassRunner extends BlockJUnit4ClassRunner {
        final String filter;

        ClassRunner(Class<?> tests, String filter) throws Exception {
            super(tests);
            this.filter = filter;
        }

        @Override
        protected void runChild(FrameworkMethod method, RunNotifier notifier) {
            if (nameOf(describeChild(method)).contains(filter)) {
                super.runChild(method, notifier);
            }
        }

        @Override
        protected Statement methodBlock(FrameworkMethod method) {
            return FailOnTimeout.builder()
                    .withTimeout(TEST_TIMEOUT_S, TimeUnit.SECONDS)
                    .build(super.methodBlock(method));
        }
    }

    static class Report extends RunListener {
        final PrintWriter file;
        String outcome;

        Report(PrintWriter file) {
            this.file = file;
        }

        @Override
        public void testStarted(Description test) {
            outcome = "passed";
        }

        @Override
        public void testFailure(Failure failure) {
            System.err.println("FAILED " + nameOf(failure.getDescription()) + "\n" + failure.getTrace());
            if (!outcome.startsWith("failed")) {
                outcome = "failed";
            }
            failure.getTrace().lines()
                    .filter(line -> !line.startsWith("\t") || line.contains("com.rabbitmq.client.test"))
                    .forEach(line -> outcome += "\t" + line.strip());
        }

        @Override
        public void testAssumptionFailure(Failure failure) {
            outcome = "skipped";
        }

        @Override
        public void testIgnored(Description test) {
            outcome = "skipped";
            testFinished(test);
        }

        @Override
        public void testFinished(Description test) {
            file.println(nameOf(test) + "\t" + outcome);
            file.flush();
        }
    }
}
