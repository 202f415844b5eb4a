// Computes `activation(input + bias + residual)` on float16, and rounds only the result.

// The same as `Activation` in `dlc_model`.
enum Activation { IDENTITY, RELU, GELU, TANH_GELU, SWISH };

const int LANES = 8;

// The most values that one instruction loads. NVRTC has no header for float16.
struct __align__(16) Vector {
    unsigned short lanes[LANES];
};

__device__ void add(const Vector vector, float *sums) {
    for (int lane = 0; lane < LANES; lane++) {
        float value;
        asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(vector.lanes[lane]));
        sums[lane] += value;
    }
}

// Formula 7.1.25 of Abramowitz and Stegun. Its error of 0.00003 is below that of float16, and
// `erff` would take longer than the memory does.
__device__ float gelu(float x) {
    const float t = __fdividef(1.0f, 1.0f + 0.47047f * 0.70710678f * fabsf(x));
    const float series = t * (0.3480242f + t * (-0.0958798f + t * 0.7478556f));
    const float tail = 0.5f * series * __expf(-0.5f * x * x);
    return x * (x < 0.0f ? tail : 1.0f - tail);
}

__device__ float activate(float x, Activation activation, float slope) {
    switch (activation) {
        // Unlike `fmaxf`, this keeps a NaN, by which the node notices an overflow.
        case RELU: return x < 0.0f ? 0.0f : x;
        case GELU: return gelu(x);
        case TANH_GELU: return __fdividef(x, 1.0f + __expf(-1.5957691f * (x + 0.044715f * x * x * x)));
        case SWISH: return __fdividef(x, 1.0f + __expf(-slope * x));
        default: return x;
    }
}

// Each thread has one of `count` vectors. The last axis has `width` vectors. `residual` may be null.
extern "C" __global__ void epilogue(const Vector *input, const Vector *bias, const Vector *residual,
                                    Vector *output, unsigned count, unsigned width,
                                    Activation activation, float slope) {
    const unsigned at = blockIdx.x * blockDim.x + threadIdx.x;
    if (at >= count) return;
    float sums[LANES] = {};
    add(input[at], sums);
    add(bias[at % width], sums);
    if (residual) add(residual[at], sums);
    Vector result;
    for (int lane = 0; lane < LANES; lane++) {
        const float value = activate(sums[lane], activation, slope);
        asm("cvt.rn.f16.f32 %0, %1;" : "=h"(result.lanes[lane]) : "f"(value));
    }
    output[at] = result;
}
