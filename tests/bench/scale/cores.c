/* Gives the processes of one simulated machine $SCALE_CORES cores, which cost no real CPU time.
 *
 * The library is preloaded, and is also what `dlopen` finds for ONNX Runtime and libjpeg. It passes
 * all calls on to the real ones, but first sleeps until the simulated cores have done the work:
 * $SCALE_IMAGE_SECONDS per image in `Run`, and $SCALE_BYTE_SECONDS per byte of a JPEG file.
 *
 * The sleeping threads of all processes register in the file $SCALE_MACHINE, and advance by
 * weighted processor sharing: an ideal version of Linux's scheduler within one control group.
 *
 * A node's runner preloads nothing, has none of these variables, and is confined soon after it has
 * loaded ONNX Runtime. So `attach` takes the variables from the node, and maps the file at once.
 *
 * Reads below a directory named $SCALE_SHARE cost $SCALE_SHARE_BYTE_SECONDS per byte, one after
 * another on all machines together. */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <math.h>
#include <pthread.h>
#include <sched.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { CALLS_MAX = 64 };
/* Smaller reads are free, which spares most others the check of their path. */
enum { SHARE_READ_MIN = 4096 };
/* Limits of one sleep, in seconds. The upper one keeps `Machine.used` up to date. */
static const double SLEEP_MIN = 0.0002, SLEEP_MAX = 0.05;

typedef enum { INFERENCE, DECODING, KINDS } Kind;

/* A call that is in progress. */
typedef struct {
    int threads; /* 0 if the slot is free. */
    Kind kind;
    double weight;    /* Of each thread. */
    double remaining; /* Core-seconds. */
} Call;

/* The shared file, which starts as zeros. */
typedef struct {
    double used[KINDS]; /* Core-seconds. `cores.rs` reads them. */
    double time;        /* Up to when the calls have advanced. */
    Call calls[CALLS_MAX];
    bool has_mutex;
    pthread_mutex_t mutex;
} Machine;

static Machine *machine;

static void require(bool condition, const char *action) {
    if (condition) return;
    fprintf(stderr, "the simulated cores cannot %s\n", action);
    abort();
}

static const char *setting(const char *name) {
    require(getenv(name), "find their environment variables");
    return getenv(name);
}

static int cores(void) { return atoi(setting("SCALE_CORES")); }

/* Computes how many cores each call gets: in proportion to its weight, but one per thread at most
 * (water filling). */
static void share(double rates[CALLS_MAX]) {
    bool is_capped[CALLS_MAX] = {0};
    for (bool has_changed = true; has_changed;) {
        double spare = cores(), weights = 0;
        for (int i = 0; i < CALLS_MAX; i++) {
            Call *call = &machine->calls[i];
            if (is_capped[i]) spare -= call->threads;
            else if (call->remaining > 0) weights += call->threads * call->weight;
        }
        has_changed = false;
        for (int i = 0; i < CALLS_MAX; i++) {
            Call *call = &machine->calls[i];
            if (is_capped[i]) continue;
            double per_thread = call->remaining > 0 ? spare * call->weight / weights : 0;
            rates[i] = call->threads * fmin(per_thread, 1);
            if (per_thread >= 1) is_capped[i] = has_changed = true;
        }
    }
}

/* Advances all calls to `now`. A call frees its cores when it is done, not when it wakes up. */
static void advance(double now) {
    while (machine->time < now) {
        double rates[CALLS_MAX], rest = now - machine->time, step = rest;
        share(rates);
        for (int i = 0; i < CALLS_MAX; i++)
            if (rates[i] > 0) step = fmin(step, machine->calls[i].remaining / rates[i]);
        for (int i = 0; i < CALLS_MAX; i++) {
            Call *call = &machine->calls[i];
            if (rates[i] <= 0) continue;
            double work = call->remaining / rates[i] <= step ? call->remaining : step * rates[i];
            call->remaining -= work;
            machine->used[call->kind] += work;
        }
        machine->time = step < rest ? machine->time + step : now;
    }
}

static void copy_settings_of_parent(void) {
    char path[32], *entry = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "/proc/%d/environ", getppid());
    FILE *file = fopen(path, "re");
    require(file, "read the environment of the node");
    while (getdelim(&entry, &size, 0, file) > 0)
        if (strncmp(entry, "SCALE_", strlen("SCALE_")) == 0) putenv(strdup(entry));
    free(entry);
    fclose(file);
}

__attribute__((constructor)) static void attach(void) {
    if (!getenv("SCALE_MACHINE")) copy_settings_of_parent();
    int file = open(setting("SCALE_MACHINE"), O_RDWR | O_CLOEXEC);
    require(flock(file, LOCK_EX) == 0 && ftruncate(file, sizeof(Machine)) == 0, "open their file");
    machine = mmap(NULL, sizeof(Machine), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    require(machine != MAP_FAILED, "map their file");
    if (!machine->has_mutex) {
        pthread_mutexattr_t attributes;
        pthread_mutexattr_init(&attributes);
        pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
        pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
        machine->has_mutex = pthread_mutex_init(&machine->mutex, &attributes) == 0;
    }
    /* The mapping would keep the lock. */
    flock(file, LOCK_UN);
    close(file);
}

/* Locks the machine, and brings it up to date. */
static void lock(void) {
    if (pthread_mutex_lock(&machine->mutex) == EOWNERDEAD) pthread_mutex_consistent(&machine->mutex);
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    advance(now.tv_sec + now.tv_nsec / 1e9);
}

static void unlock(void) { pthread_mutex_unlock(&machine->mutex); }

/* Blocks until `threads` threads with the caller's nice value have had `seconds` in total. */
static void compute(Kind kind, int threads, double seconds) {
    /* Linux's `sched_prio_to_weight`: 1,024 for nice 0, and 15 for nice 19. */
    double weight = 1024 / pow(1.25, getpriority(PRIO_PROCESS, 0));
    lock();
    Call *call = machine->calls;
    while (call->threads) require(++call < machine->calls + CALLS_MAX, "take more calls");
    *call = (Call){threads, kind, weight, seconds};
    while (call->remaining > 0) {
        /* It cannot be done sooner, so nobody has to wake it. */
        double soonest = call->remaining / threads;
        unlock();
        usleep(1e6 * fmin(fmax(soonest, SLEEP_MIN), SLEEP_MAX));
        lock();
    }
    call->threads = 0;
    unlock();
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    (void)pid;
    CPU_ZERO_S(size, set);
    for (int core = 0; core < cores(); core++) CPU_SET_S(core, size, set);
    return 0;
}

/* Blocks until the share has sent `bytes`, after everything that was requested earlier. */
static void wait_for_share(size_t bytes) {
    int queue = open(setting("SCALE_SHARE_QUEUE"), O_RDWR | O_CLOEXEC);
    struct timespec clock;
    double free_at;
    require(flock(queue, LOCK_EX) == 0, "lock the share's queue");
    require(pread(queue, &free_at, sizeof free_at, 0) == sizeof free_at, "read the share's queue");
    clock_gettime(CLOCK_MONOTONIC, &clock);
    double now = clock.tv_sec + clock.tv_nsec / 1e9;
    free_at = fmax(free_at, now) + bytes * atof(setting("SCALE_SHARE_BYTE_SECONDS"));
    require(pwrite(queue, &free_at, sizeof free_at, 0) == sizeof free_at, "join the share's queue");
    close(queue);
    usleep(1e6 * (free_at - now));
}

static bool is_on_share(int file) {
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, setting("SCALE_SHARE"));
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset) {
    ssize_t bytes = syscall(SYS_pread64, file, buffer, size, offset);
    if (bytes >= SHARE_READ_MIN && is_on_share(file)) wait_for_share(bytes);
    return bytes;
}

/* libjpeg's other functions are found in the real library, on which this one depends. */
void jpeg_mem_src(void *state, const unsigned char *file, unsigned long bytes) {
    compute(DECODING, 1, bytes * atof(setting("SCALE_BYTE_SECONDS")));
    ((__typeof__(&jpeg_mem_src))dlsym(RTLD_NEXT, "jpeg_mem_src"))(state, file, bytes);
}

/* The start of ONNX Runtime's `OrtApi`, a table of functions that is only ever appended to. */
typedef struct {
    void *functions_0_to_8[9];
    void *(*run)(void *, void *, void *, void **, size_t, void *, size_t, void *);
    void *functions_10_to_61[52];
    void *(*get_dimensions)(void *, int64_t *, size_t);
    void *functions_63_to_64[2];
    void *(*get_shape)(void *, void **);
    void *functions_66_to_98[33];
    void (*release_shape)(void *);
    void *later_functions[412];
} Api;

typedef struct {
    const Api *(*get_api)(uint32_t);
    const char *(*get_version)(void);
} ApiBase;

static const ApiBase *real_base;
static const Api *real_api;

static void *run(void *session, void *options, void *input_names, void **inputs, size_t input_count,
                 void *output_names, size_t output_count, void *outputs) {
    void *shape;
    int64_t images;
    real_api->get_shape(inputs[0], &shape);
    real_api->get_dimensions(shape, &images, 1);
    real_api->release_shape(shape);
    /* A runner warms up the session that has all cores, for batches that are too small to split,
     * before it creates the single-threaded one that its compute threads share. */
    static void *shared_session;
    if (!shared_session) shared_session = session;
    int threads = session == shared_session ? cores() : 1;
    compute(INFERENCE, threads, images * atof(setting("SCALE_IMAGE_SECONDS")));
    return real_api->run(session, options, input_names, inputs, input_count, output_names,
                         output_count, outputs);
}

static const Api *get_api(uint32_t version) {
    static Api api;
    if (!(real_api = real_base->get_api(version))) return NULL;
    api = *real_api;
    api.run = run;
    return &api;
}

const ApiBase *OrtGetApiBase(void) {
    static ApiBase base;
    void *library = dlopen(setting("SCALE_ONNXRUNTIME"), RTLD_NOW | RTLD_DEEPBIND);
    require(library, "load ONNX Runtime");
    real_base = ((__typeof__(&OrtGetApiBase))dlsym(library, "OrtGetApiBase"))();
    base = (ApiBase){get_api, real_base->get_version};
    return &base;
}
