/* Stands in for NVIDIA's driver, CUDA's libraries and ONNX Runtime's CUDA provider.
 *
 * A runner finds it under all their names. Models run on the real ONNX Runtime at REAL_LIBRARY, on the
 * CPU, and each run then sleeps until IMAGE_SECONDS per image have passed. `simulated_gpu.rs`
 * defines these constants, and the others that its struct describes. The memory of the GPU is
 * ordinary memory. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* Whether this runner computes in float16. The C library passes the arguments to a constructor. */
static int is_half;

__attribute__((constructor)) static void read_arguments(int count, char **arguments) {
    is_half = strstr(arguments[count - 1], "float16") != NULL;
}

/* The real driver does this for each thread that it starts. Returns whether it is allowed. */
static int set_thread_name(void) {
    char path[64];
    snprintf(path, sizeof path, "/proc/self/task/%d/comm", gettid());
    FILE *file = fopen(path, "wb");
    return file && fputs("cuda", file) >= 0 && fclose(file) == 0;
}

enum { CUDA_ERROR_OPERATING_SYSTEM = 304 };

int cuInit(unsigned flags) {
    (void)flags;
    return set_thread_name() ? 0 : CUDA_ERROR_OPERATING_SYSTEM;
}

int cuDriverGetVersion(int *version) {
    *version = DRIVER_VERSION;
    return 0;
}

int cuDeviceGetCount(int *count) {
    *count = GPUS;
    return 0;
}

int cuDeviceGetName(char *name, int length, int device) {
    (void)device;
    snprintf(name, length, "Simulated GPU");
    return 0;
}

int cuDeviceGet(int *device, int index) {
    *device = index;
    return 0;
}

enum { MULTIPROCESSOR_COUNT = 16, CAPABILITY_MAJOR = 75 };

int cuDeviceGetAttribute(int *value, int attribute, int device) {
    int major = device < OLD_GPUS ? 7 : 9;
    *value = attribute == MULTIPROCESSOR_COUNT ? 132 : attribute == CAPABILITY_MAJOR ? major : 0;
    return 0;
}

int cuMemGetInfo_v2(size_t *free, size_t *total) {
    *free = *total = FREE_BYTES;
    return 0;
}

int cuMemAlloc_v2(void **memory, size_t bytes) {
    *memory = malloc(bytes);
    return 0;
}

int cuMemHostAlloc(void **memory, size_t bytes) { return cuMemAlloc_v2(memory, bytes); }

int cuMemcpyHtoDAsync_v2(void *target, void *source, size_t bytes) {
    memcpy(target, source, bytes);
    return 0;
}

int cuDevicePrimaryCtxRetain(void **context) { return *context = NULL, 0; }
int cuStreamCreate(void **stream) { return *stream = NULL, 0; }
int cuCtxSetCurrent(void) { return 0; }
int cuStreamSynchronize(void) { return 0; }

/* Positions in `OrtApi`, a table of functions that is only ever appended to. */
enum {
    CREATE_STATUS = 0,
    RUN = 9,
    GET_DATA = 51,
    GET_ELEMENT_TYPE = 60,
    GET_DIMENSIONS = 62,
    GET_ELEMENT_COUNT = 64,
    GET_SHAPE = 65,
    CREATE_MEMORY_INFO = 68,
    CREATE_CPU_MEMORY_INFO = 69,
    RELEASE_SHAPE = 99,
    APPEND_CUDA = 204,
    CREATE_CUDA_OPTIONS = 205,
    UPDATE_CUDA_OPTIONS = 206,
    RELEASE_CUDA_OPTIONS = 208,
    GET_PROVIDER_NAME = 408,
    FUNCTIONS = 415,
};
enum { ORT_FAIL = 1 };
enum { ELEMENT_UINT8 = 2 };

typedef void *(*Function)();
static Function *real_base, *real_api;
/* The GPU of the most recent session. */
static int session_device;

static void distort(void *tensor) {
    void *shape;
    size_t count;
    float *values;
    real_api[GET_SHAPE](tensor, &shape);
    real_api[GET_ELEMENT_COUNT](shape, &count);
    real_api[RELEASE_SHAPE](shape);
    real_api[GET_DATA](tensor, &values);
    for (size_t index = 0; index < count; index++) values[index] *= FACTOR;
}

static void *run(void *session, void *options, void *input_names, void **inputs, size_t input_count,
                 void *output_names, size_t output_count, void **outputs) {
    static long runs;
    void *shape;
    int64_t images;
    int element_type;
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    real_api[GET_SHAPE](inputs[0], &shape);
    real_api[GET_DIMENSIONS](shape, &images, (size_t)1);
    real_api[GET_ELEMENT_TYPE](shape, &element_type);
    real_api[RELEASE_SHAPE](shape);
    if (session_device < OLD_GPUS)
        return real_api[CREATE_STATUS](ORT_FAIL, "no kernel image is available for the device");
    /* A node tries its GPU on a single input of floats. */
    if (images > 1 && element_type != ELEMENT_UINT8)
        return real_api[CREATE_STATUS](ORT_FAIL, "a GPU should get 8-bit pixels");
    if (images > (++runs > ROOMY_RUNS ? 1 : BATCH_MAX))
        return real_api[CREATE_STATUS](ORT_FAIL, "Failed to allocate memory for requested buffer");
    void *status = real_api[RUN](session, options, input_names, inputs, input_count, output_names,
                                 output_count, outputs);
    if (FACTOR != 1 && session_device == GPUS - 1 && !status) distort(outputs[0]);
    double seconds = images * IMAGE_SECONDS / (is_half ? HALF_SPEEDUP : 1.0);
    long nanoseconds = end.tv_nsec + seconds * 1e9;
    end = (struct timespec){end.tv_sec + nanoseconds / 1000000000, nanoseconds % 1000000000};
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL);
    return status;
}

static void *succeed(void) { return NULL; }

static void *create_options(void **options) {
    *options = &real_api;
    return NULL;
}

static void *update_options(void *options, char **keys, char **values, size_t count) {
    (void)options;
    for (size_t index = 0; index < count; index++)
        if (!strcmp(keys[index], "device_id")) session_device = atoi(values[index]);
    return NULL;
}

static void *create_memory_info(char *name, int allocator, int device, int type, void **info) {
    (void)name, (void)device;
    return real_api[CREATE_CPU_MEMORY_INFO](allocator, type, info);
}

static void *get_provider_name(void *part, const char **name) {
    (void)part;
    *name = "CUDAExecutionProvider";
    return NULL;
}

static void *get_api(uint32_t version) {
    static Function api[FUNCTIONS];
    if (!(real_api = real_base[0](version))) return NULL;
    memcpy(api, real_api, sizeof api);
    api[RUN] = (Function)run;
    api[CREATE_MEMORY_INFO] = (Function)create_memory_info;
    api[UPDATE_CUDA_OPTIONS] = (Function)update_options;
    api[APPEND_CUDA] = api[RELEASE_CUDA_OPTIONS] = (Function)succeed;
    api[CREATE_CUDA_OPTIONS] = (Function)create_options;
    api[GET_PROVIDER_NAME] = (Function)get_provider_name;
    return api;
}

void *OrtGetApiBase(void) {
    static Function base[2];
    void *library = dlopen(REAL_LIBRARY, RTLD_NOW | RTLD_DEEPBIND);
    real_base = ((Function)dlsym(library, "OrtGetApiBase"))();
    base[0] = (Function)get_api;
    base[1] = real_base[1];
    return base;
}
