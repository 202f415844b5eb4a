// Stands in for nvJPEG and NVRTC beside `simulated_gpu.c`, and runs dlc's resize kernel on the CPU.
//
// It decodes nothing. A file must end with its RGB pixels, and then with their size in eight bytes.
#include <algorithm>
#include <cstdint>
#include <cstring>

using std::max;
using std::min;

// One thread computes a whole image.
static thread_local struct { int x, y; } blockIdx, threadIdx, blockDim = {1, 1}, gridDim = {1, 1};
#define __global__
#include "../../src/inference/runners/gpu/kernels/resize.cu"

enum { NVJPEG_STATUS_BAD_JPEG = 3, CUDA_ERROR_NOT_SUPPORTED = 801 };

struct Destination {
    unsigned char *channels[4];
    size_t pitches[4];
};

static thread_local int batch_size;

extern "C" {

int nvjpegCreateEx() { return 0; }
int nvjpegJpegStateCreate() { return 0; }
int nvjpegDecodeBatchedPreAllocate() { return 0; }
int nvjpegDecodeBatchedInitialize(void *, void *, int size) { return batch_size = size, 0; }

int nvjpegDecodeBatched(void *, void *, unsigned char **files, size_t *lengths, Destination *targets) {
    for (int index = 0; index < batch_size; index++) {
        uint64_t bytes;
        const unsigned char *end = files[index] + lengths[index] - sizeof bytes;
        memcpy(&bytes, end, sizeof bytes);
        if (bytes > lengths[index]) return NVJPEG_STATUS_BAD_JPEG;
        memcpy(targets[index].channels[0], end - bytes, bytes);
    }
    return 0;
}

int nvrtcCreateProgram() { return 0; }
int nvrtcCompileProgram() { return 0; }
int nvrtcGetCUBINSize() { return 0; }
int nvrtcGetCUBIN() { return 0; }
int nvrtcDestroyProgram() { return 0; }
int cuModuleLoadData() { return 0; }

int cuModuleGetFunction(void **function, void *, const char *name) {
    *function = strcmp(name, "resize") ? nullptr : (void *)resize;
    return 0;
}

int cuLaunchKernel(void *function, unsigned, unsigned images, unsigned, unsigned, unsigned, unsigned,
                   unsigned, void *, AxisPass ***arguments) {
    if (!function) return CUDA_ERROR_NOT_SUPPORTED;
    for (blockIdx.y = 0; blockIdx.y < (int)images; blockIdx.y++) resize(*arguments[0]);
    return 0;
}
}
