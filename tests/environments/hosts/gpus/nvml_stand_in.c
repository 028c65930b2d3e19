/* A stand-in for libnvidia-ml.so.1, which follows the descriptions in nvml.h of CUDA 12.
 *
 * STAND_IN_GPUS names a file with a word for each GPU. Each call reads it again, so tests can change a running host:
 *   ok          a working GPU
 *   lost        fallen off the bus: it is still counted, but its handle and all queries fail
 *   reset       queries of its memory demand a reset
 *   forbidden   counted, but without permission for a handle
 *   mig         in MIG mode, whose total memory needs privileges
 *   prohibited  in the compute mode that allows no contexts
 *   unified     without memory of its own, without MIG, and without a power sensor
 *   removed     not counted, so later GPUs have lower indices
 *   jetson      like `unified`, but its UUID has no prefix, and it lists no processes
 *   npu         counted, but without a compute capability
 * Without the file, the driver is not loaded. The UUID of a GPU begins with its position in the file.
 *
 * STAND_IN_CONTEXTS names a file with a line for each process that has a context: the position of its GPU, and its ID.
 * Ended processes are left out, unless their ID is too high for this host. Without the file, the list is not supported.
 * The driver supports CUDA 12.8, or the number in STAND_IN_CUDA.
 *
 * To compare the declarations with NVIDIA's, compile with `-include nvml.h`.
 */
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#ifndef NVML_API_VERSION
typedef enum {
    NVML_SUCCESS = 0,
    NVML_ERROR_UNINITIALIZED = 1,
    NVML_ERROR_INVALID_ARGUMENT = 2,
    NVML_ERROR_NOT_SUPPORTED = 3,
    NVML_ERROR_NO_PERMISSION = 4,
    NVML_ERROR_INSUFFICIENT_SIZE = 7,
    NVML_ERROR_DRIVER_NOT_LOADED = 9,
    NVML_ERROR_GPU_IS_LOST = 15,
    NVML_ERROR_RESET_REQUIRED = 16,
    NVML_ERROR_ARGUMENT_VERSION_MISMATCH = 25,
} nvmlReturn_t;
typedef enum { NVML_COMPUTEMODE_DEFAULT = 0, NVML_COMPUTEMODE_PROHIBITED = 2 } nvmlComputeMode_t;
typedef enum { NVML_TEMPERATURE_GPU = 0 } nvmlTemperatureSensors_t;
typedef struct nvmlDevice_st *nvmlDevice_t;
typedef struct { unsigned int gpu, memory; } nvmlUtilization_t;
typedef struct { unsigned int version; unsigned long long total, reserved, free, used; } nvmlMemory_v2_t;
typedef struct {
    unsigned int pid;
    unsigned long long usedGpuMemory;
    unsigned int gpuInstanceId, computeInstanceId;
} nvmlProcessInfo_t;
#define nvmlMemory_v2 (sizeof(nvmlMemory_v2_t) | 2u << 24)
#endif

#define MAX_GPUS 16
#define MAX_PID 4194304
#define MIB (1ULL << 20)
#define TRY(call) do { nvmlReturn_t code = (call); if (code != NVML_SUCCESS) return code; } while (0)

struct nvmlDevice_st { char unused; };
struct host { unsigned int size; char states[MAX_GPUS][16]; };

/* A handle points into this array, so it stays with its GPU when indices change. */
static struct nvmlDevice_st handles[MAX_GPUS];
static atomic_int users;

static nvmlReturn_t read_host(struct host *host) {
    const char *path = getenv("STAND_IN_GPUS");
    FILE *file = path ? fopen(path, "re") : NULL;
    *host = (struct host){0};
    if (!file) return NVML_ERROR_DRIVER_NOT_LOADED;
    while (host->size < MAX_GPUS && fscanf(file, "%15s", host->states[host->size]) == 1) host->size++;
    fclose(file);
    return NVML_SUCCESS;
}

static int is(nvmlDevice_t device, const char *state) {
    struct host host;
    read_host(&host);
    return strcmp(host.states[device - handles], state) == 0;
}

static nvmlReturn_t reach(nvmlDevice_t device) {
    if (users == 0) return NVML_ERROR_UNINITIALIZED;
    return is(device, "lost") || is(device, "removed") ? NVML_ERROR_GPU_IS_LOST : NVML_SUCCESS;
}

/* Stores the handles of the counted GPUs. */
static nvmlReturn_t list(nvmlDevice_t *devices, unsigned int *count) {
    struct host host;
    if (users == 0) return NVML_ERROR_UNINITIALIZED;
    TRY(read_host(&host));
    *count = 0;
    for (unsigned int slot = 0; slot < host.size; slot++)
        if (strcmp(host.states[slot], "removed") != 0) devices[(*count)++] = &handles[slot];
    return NVML_SUCCESS;
}

static nvmlReturn_t copy_text(const char *text, char *buffer, unsigned int length) {
    if (strlen(text) >= length) return NVML_ERROR_INSUFFICIENT_SIZE;
    strcpy(buffer, text);
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlInit_v2(void) {
    struct host host;
    TRY(read_host(&host));
    users++;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlShutdown(void) {
    if (users == 0) return NVML_ERROR_UNINITIALIZED;
    users--;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetCount_v2(unsigned int *count) {
    nvmlDevice_t devices[MAX_GPUS];
    return list(devices, count);
}

nvmlReturn_t nvmlDeviceGetHandleByIndex_v2(unsigned int index, nvmlDevice_t *device) {
    nvmlDevice_t devices[MAX_GPUS];
    unsigned int count;
    TRY(list(devices, &count));
    if (index >= count) return NVML_ERROR_INVALID_ARGUMENT;
    if (is(devices[index], "forbidden")) return NVML_ERROR_NO_PERMISSION;
    TRY(reach(devices[index]));
    *device = devices[index];
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetUUID(nvmlDevice_t device, char *uuid, unsigned int length) {
    char text[64];
    TRY(reach(device));
    snprintf(text, sizeof text, "GPU-%xabcdef0-1111-2222-3333-444444444444", (unsigned int)(device - handles));
    return copy_text(is(device, "jetson") ? text + strlen("GPU-") : text, uuid, length);
}

nvmlReturn_t nvmlDeviceGetName(nvmlDevice_t device, char *name, unsigned int length) {
    TRY(reach(device));
    if (is(device, "jetson")) return copy_text("Orin (nvgpu)", name, length);
    return copy_text(is(device, "unified") ? "Unified stand-in" : "Stand-in 80GB", name, length);
}

nvmlReturn_t nvmlDeviceGetMemoryInfo_v2(nvmlDevice_t device, nvmlMemory_v2_t *memory) {
    TRY(reach(device));
    if (memory->version != nvmlMemory_v2) return NVML_ERROR_ARGUMENT_VERSION_MISMATCH;
    if (is(device, "reset")) return NVML_ERROR_RESET_REQUIRED;
    if (is(device, "mig")) return NVML_ERROR_NO_PERMISSION;
    if (is(device, "unified") || is(device, "jetson")) return NVML_ERROR_NOT_SUPPORTED;
    memory->total = 81559 * MIB;
    memory->reserved = 500 * MIB;
    memory->used = 2048 * MIB;
    memory->free = memory->total - memory->reserved - memory->used;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetMigMode(nvmlDevice_t device, unsigned int *current, unsigned int *pending) {
    TRY(reach(device));
    if (is(device, "unified")) return NVML_ERROR_NOT_SUPPORTED;
    *current = is(device, "mig");
    *pending = *current;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetComputeMode(nvmlDevice_t device, nvmlComputeMode_t *mode) {
    TRY(reach(device));
    *mode = is(device, "prohibited") ? NVML_COMPUTEMODE_PROHIBITED : NVML_COMPUTEMODE_DEFAULT;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetUtilizationRates(nvmlDevice_t device, nvmlUtilization_t *percent) {
    TRY(reach(device));
    if (is(device, "mig")) return NVML_ERROR_NOT_SUPPORTED;
    percent->gpu = 75;
    percent->memory = 10;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetTemperature(nvmlDevice_t device, nvmlTemperatureSensors_t sensor, unsigned int *celsius) {
    TRY(reach(device));
    if (sensor != NVML_TEMPERATURE_GPU) return NVML_ERROR_INVALID_ARGUMENT;
    *celsius = 55;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetPowerUsage(nvmlDevice_t device, unsigned int *milliwatts) {
    TRY(reach(device));
    if (is(device, "unified")) return NVML_ERROR_NOT_SUPPORTED;
    *milliwatts = 120500;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlSystemGetCudaDriverVersion_v2(int *version) {
    const char *text = getenv("STAND_IN_CUDA");
    *version = text ? atoi(text) : 12080;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetCudaComputeCapability(nvmlDevice_t device, int *major, int *minor) {
    TRY(reach(device));
    if (is(device, "npu")) return NVML_ERROR_NOT_SUPPORTED;
    *major = 9;
    *minor = 0;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetComputeRunningProcesses_v3(nvmlDevice_t device, unsigned int *count, nvmlProcessInfo_t *infos) {
    TRY(reach(device));
    const char *path = getenv("STAND_IN_CONTEXTS");
    FILE *file = path ? fopen(path, "re") : NULL;
    if (!file) return NVML_ERROR_NOT_SUPPORTED;
    unsigned int room = *count, gpu, pid;
    *count = 0;
    while (fscanf(file, "%u %u", &gpu, &pid) == 2) {
        int is_running = pid > MAX_PID || kill(pid, 0) == 0;
        if (&handles[gpu] != device || !is_running || is(device, "jetson")) continue;
        if (*count < room) infos[*count] = (nvmlProcessInfo_t){pid, 512 * MIB, ~0u, ~0u};
        ++*count;
    }
    fclose(file);
    return *count > room ? NVML_ERROR_INSUFFICIENT_SIZE : NVML_SUCCESS;
}
